//! The functions, methods and fields for health, startup, backups and recovery, with the types that they had in the
//! release at commit 47cd121d. The test is that these files compile.
//!
//! Never edit a signature to follow a change. Keep the released item as a wrapper of its replacement instead. `_`
//! stands for a type that a user of that release could not name.

#![allow(dead_code, irrefutable_let_patterns, clippy::all, clippy::pedantic, reason = "compiling is the check")]

/// Compiles only if the function can be called with these types, or if the struct or variant has these fields.
macro_rules! released {
    (fn $($name:ident)::+($($arg:ident: $type:ty),*) -> $output:ty) => {
        const _: () = {
            fn call($($arg: $type),*) {
                let _: $output = $($name)::+($($arg),*);
            }
        };
    };
    (async fn $($name:ident)::+($($arg:ident: $type:ty),*) -> $output:ty) => {
        const _: () = {
            async fn call($($arg: $type),*) {
                let _: $output = $($name)::+($($arg),*).await;
            }
        };
    };
    ($kind:ident $name:ident $(::$variant:ident)? { $($fields:tt)* }) => {
        released!(@fields $name, $name $(::$variant)?, $($fields)*);
    };
    (@fields $name:ident, $path:path, $($field:tt: $type:ty),*) => {
        const _: fn(&$name) = |item| {$(
            if let $path { $field: value, .. } = item {
                // The `Option` prevents a coercion, such as from `Box<T>` to `T`.
                let found = Some(value);
                let _: Option<&$type> = found;
            }
        )*};
    };
}

#[rustfmt::skip]
mod base;
#[rustfmt::skip]
mod plan;
#[rustfmt::skip]
mod recovery;
#[rustfmt::skip]
mod snapshot;
