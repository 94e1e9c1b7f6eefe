//! Writes log lines as text or JSON to standard error, without ever blocking the program. Call [`start`] once to set it
//! up.
//!
//! Lines pass through a bounded [`backlog`] to a writer thread. If standard error is blocked, lines are dropped and
//! counted, so the supervisor never stalls. A field named `fields` holds a JSON object from etcd's own log line, and is
//! flattened into the other fields.

pub mod backlog;
pub mod events;
mod target;
pub mod terminal;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_base::error::with_given_flags;
use quorate_base::host::stderr_is_journal;
use quorate_base::text::{escape_control, escape_json, json_line};
use quorate_base::{clock, environment};
use quorate_config::{ConfigErrors, LogFormat, options};
use quorate_etcd::child::output::{DROPPED_LINES, set_verbose};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

pub use crate::logging::backlog::LogFlushGuard;

/// The name of the environment variable that holds filter directives, such as `quorate=debug,etcd=warn`.
pub const FILTER_VARIABLE: &str = options::LOG_VARIABLE;

/// Starts logging. Keep the returned guard until the program exits, because dropping it flushes the queued lines.
pub fn start(format: LogFormat, debug: bool) -> Result<(LogControl, LogFlushGuard), ConfigErrors> {
    let (filter, changing) = reload::Layer::new(build_filter(debug, environment::var(FILTER_VARIABLE))?);
    set_verbose(is_verbose(debug));
    let is_json = Arc::new(AtomicBool::new(format == LogFormat::Json));
    let control = LogControl { filter: changing, is_json: is_json.clone() };
    let (backlog, guard) = backlog::start(crate::logging::terminal::ProgressAwareStderr);
    let lines = tracing_subscriber::fmt::layer()
        .event_format(LineFormat {
            is_json,
            is_journal: stderr_is_journal(),
            // Use colour if standard error is a terminal and `NO_COLOR` is not set.
            is_colored: console::colors_enabled_stderr(),
        })
        .with_writer(move || backlog.clone());
    // Tests can call this twice in one process, in which case the first subscriber stays in place.
    let _ = tracing_subscriber::registry().with(filter).with(filter_fn(is_safe_to_log)).with(lines).try_init();
    // Initialize the counter, so that the metric exists before any line is dropped.
    DROPPED_LINES.store(0, Ordering::Relaxed);
    Ok((control, guard))
}

/// Rejects the details that libraries log, whatever the filter asks for. They include S3 credentials and the bodies of
/// requests.
fn is_safe_to_log(line: &Metadata<'_>) -> bool {
    *line.level() <= Level::WARN || [target::PROGRAM, "etcd"].contains(&target::displayed(line.target()))
}

/// A handle for changing the log format and level at runtime.
#[derive(Clone, Debug)]
pub struct LogControl {
    filter: reload::Handle<Targets, Registry>,
    is_json: Arc<AtomicBool>,
}

impl LogControl {
    /// Sets the format and the debug level for all later log lines.
    pub fn set(&self, format: LogFormat, debug: bool) {
        self.is_json.store(format == LogFormat::Json, Ordering::Relaxed);
        set_verbose(is_verbose(debug));
        // This cannot fail, because the variable was validated at startup and does not change.
        if let Ok(filter) = build_filter(debug, environment::var(FILTER_VARIABLE)) {
            let _ = self.filter.reload(filter);
        }
    }

    /// Hides everything below quorate's warnings and etcd's errors, unless the operator has asked for details. This is
    /// for a command that shows its own progress.
    pub fn hide_progress(&self, debug: bool) {
        if !is_verbose(debug) && !self.is_json.load(Ordering::Relaxed) {
            let _ = self
                .filter
                .reload(Targets::new().with_default(LevelFilter::WARN).with_target("etcd", LevelFilter::ERROR));
        }
    }
}

/// Returns whether all of etcd's lines are passed to the logger. A custom filter turns this on, so that it sees every
/// line it could match.
fn is_verbose(debug: bool) -> bool {
    debug || environment::var(FILTER_VARIABLE).is_some_and(|text| !text.trim().is_empty())
}

fn build_filter(debug: bool, directives: Option<&str>) -> Result<Targets, ConfigErrors> {
    let level = if debug { LevelFilter::DEBUG } else { LevelFilter::INFO };
    let usual = Targets::new().with_default(LevelFilter::WARN).with_target("quorate", level).with_target("etcd", level);
    match directives.filter(|text| !text.trim().is_empty()) {
        None => Ok(usual),
        Some(text) => {
            text.parse().map(target::with_workspace_crates).map_err(|error| ConfigErrors::of_log_filter(text, &error))
        }
    }
}

#[allow(clippy::struct_field_names, reason = "each is a yes or no")]
struct LineFormat {
    is_json: Arc<AtomicBool>,
    is_journal: bool,
    is_colored: bool,
}

/// Formats the log level, in colour if `is_colored` is set.
fn format_level(level: Level, is_colored: bool) -> String {
    let text = format!("{level:>5}");
    if !is_colored {
        return text;
    }
    let style = console::Style::new().force_styling(true);
    let style = match level {
        Level::ERROR => style.red().bold(),
        Level::WARN => style.yellow(),
        Level::INFO => style.green(),
        _ => style.dim(),
    };
    style.apply_to(text).to_string()
}

/// Returns the prefix that sets a line's priority in the systemd journal. See sd-daemon(3).
fn journal_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

impl<S, N> FormatEvent<S, N> for LineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut found = EventFields::default();
        event.record(&mut found);
        let target = target::displayed(event.metadata().target());
        if target == target::PROGRAM {
            found.repeat_flags();
        }
        let time = clock::rfc3339_millis(clock::now());
        let level = *event.metadata().level();
        if self.is_journal {
            writer.write_str(journal_prefix(level))?;
        }
        if self.is_json.load(Ordering::Relaxed) {
            write_json_line(&mut writer, &time, level, target, found)
        } else {
            // The journal records the time and level itself.
            let head = if self.is_journal {
                String::new()
            } else {
                format!("{time} {} ", format_level(level, self.is_colored))
            };
            write_text_line(&mut writer, &head, target, &found)
        }
    }
}

#[derive(Default)]
struct EventFields {
    message: String,
    fields: Map<String, Value>,
}

impl EventFields {
    /// Adds the flags that the user gave, such as `--data-dir`, to the commands in the message and in the `next` field.
    fn repeat_flags(&mut self) {
        if let Some(Value::String(next)) = self.fields.get_mut("next") {
            *next = with_given_flags(next);
        }
        self.message = with_given_flags(&self.message);
    }

    fn insert_field(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("fields", Value::String(object)) => match serde_json::from_str(&object) {
                Ok(Value::Object(spread)) => self.fields.extend(spread),
                _ => drop(self.fields.insert("fields".into(), Value::String(object))),
            },
            (name, value) => drop(self.fields.insert(name.into(), value)),
        }
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert_field(field, Value::String(format!("{value:?}")));
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert_field(field, Value::String(value.to_owned()));
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert_field(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert_field(field, value.into());
    }
    fn record_u128(&mut self, field: &Field, value: u128) {
        self.insert_field(field, u64::try_from(value).map_or_else(|_| value.to_string().into(), Value::from));
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert_field(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert_field(field, value.into());
    }
}

fn write_text_line(writer: &mut Writer<'_>, head: &str, target: &str, found: &EventFields) -> fmt::Result {
    write!(writer, "{head}{target}: {}", escape_control(&found.message))?;
    for (name, value) in &found.fields {
        match value {
            Value::String(text) if needs_no_quotes(text) => write!(writer, " {name}={text}")?,
            // Quote the value as JSON, which also escapes control characters.
            other => write!(writer, " {name}={}", escape_json(&other.to_string()))?,
        }
    }
    writer.write_char('\n')
}

fn needs_no_quotes(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "-_./:+,@%~#[]".contains(c))
}

fn write_json_line(writer: &mut Writer<'_>, time: &str, level: Level, target: &str, found: EventFields) -> fmt::Result {
    let level = level.as_str().to_lowercase();
    let head = [("time", time), ("level", &level), ("message", &found.message), ("target", target)];
    // Rename etcd's fields if they clash with quorate's own.
    let is_ours = |name: &str| head.iter().any(|(ours, _)| *ours == name);
    let fields: Vec<(String, Value)> = found
        .fields
        .into_iter()
        .map(|(name, value)| if is_ours(&name) { (format!("etcd_{name}"), value) } else { (name, value) })
        .collect();
    let head = head.into_iter().map(|(name, text)| (name, Value::from(text)));
    writer.write_str(&json_line(head.chain(fields.iter().map(|(name, value)| (name.as_str(), value.clone())))))
}

/// The names under which these items were released.
#[doc(hidden)]
pub use self::{LogControl as Control, LogFlushGuard as Guard};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_are_checked() {
        assert!(build_filter(false, Some("quorate=debug,etcd=warn")).is_ok());
        assert!(build_filter(false, Some("")).is_ok());
        let refused = build_filter(false, Some("quorate=loud")).unwrap_err().to_string();
        assert!(refused.contains("QUORATE_LOG"), "{refused}");
    }

    #[test]
    fn text_lines_carry_fields_and_no_control_characters() {
        let mut found = EventFields { message: "a\nb".into(), ..EventFields::default() };
        found.fields.insert("took".into(), "1s".into());
        found.fields.insert("why".into(), "no\u{1b}[31m way".into());
        found.fields.insert("n".into(), 3.into());
        let mut line = String::new();
        write_text_line(&mut Writer::new(&mut line), "T  WARN ", "etcd", &found).unwrap();
        assert_eq!(line, "T  WARN etcd: a?b n=3 took=1s why=\"no\\u001b[31m way\"\n");
    }

    #[test]
    fn json_lines_are_one_object_each() {
        let mut found = EventFields { message: "m\n".into(), ..EventFields::default() };
        found.fields.insert("level".into(), "theirs".into());
        let mut line = String::new();
        write_json_line(&mut Writer::new(&mut line), "T", Level::INFO, "etcd", found).unwrap();
        assert_eq!(line.lines().count(), 1);
        let value: Value = serde_json::from_str(&line).unwrap();
        assert_eq!((&value["level"], &value["etcd_level"]), (&"info".into(), &"theirs".into()));
    }
}
