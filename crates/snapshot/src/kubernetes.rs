//! Recognises the keys and objects that a Kubernetes API server stores.
//!
//! The layout of the keys comes from k8s.io/apiserver, `pkg/registry/generic/registry/store.go`, and the encoding of
//! the values from k8s.io/apimachinery, `pkg/runtime/serializer/protobuf`.

use std::collections::HashMap;

use quorate_boltdb::protobuf::FieldReader;
use serde::Deserialize;

/// The default of kube-apiserver's `--etcd-prefix`.
pub const REGISTRY_PREFIX: &str = "/registry/";

/// The start of every value in Kubernetes' protobuf encoding.
const PROTOBUF_PREFIX: &[u8] = b"k8s\0";

/// The warning to stop the controllers, for a stopped server whose data has just been replaced.
pub const STOP_CONTROLLERS_BEFORE_START: &str = "this is Kubernetes data. Stop kube-controller-manager, kube-scheduler and all \
    operators before you start quorate, because running controllers can delete restored Pods and PersistentVolumeClaims. Then restart \
    the API servers, and start the controllers again";

/// Returns the key of the Namespace object itself.
#[must_use]
pub fn namespace_key(name: &str) -> String {
    format!("{REGISTRY_PREFIX}namespaces/{name}")
}

/// Returns the namespace that a key belongs to, which for a Namespace object is its own name.
#[must_use]
pub fn namespace_of(key: &[u8]) -> Option<&str> {
    let path = std::str::from_utf8(key).ok()?.strip_prefix(REGISTRY_PREFIX)?;
    let segments: Vec<&str> = path.splitn(5, '/').collect();
    // Custom resources start with their API group, which always has a dot. Services have `specs` and `endpoints`.
    let has_group = segments.first().is_some_and(|first| first.contains('.') || *first == "services");
    match (segments.as_slice(), has_group) {
        (["namespaces", namespace] | [_, namespace, _], false) | ([_, _, namespace, _], true) => Some(*namespace),
        _ => None,
    }
}

/// Checks whether `key` belongs to a Kubernetes Event object.
#[must_use]
pub fn is_event(key: &[u8]) -> bool {
    key.strip_prefix(REGISTRY_PREFIX.as_bytes()).is_some_and(|path| path.starts_with(b"events/"))
}

/// The fields of an object's metadata that decide whether a controller deletes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ObjectMeta {
    uid: String,
    owner_references: Vec<OwnerReference>,
    /// Only the presence of this field matters.
    deletion_timestamp: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
struct OwnerReference {
    uid: String,
}

impl ObjectMeta {
    /// Reads a value in protobuf or JSON. Returns `None` for any other value, such as one that is encrypted at rest.
    #[must_use]
    pub fn of(value: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Object {
            metadata: ObjectMeta,
        }
        let Some(envelope) = value.strip_prefix(PROTOBUF_PREFIX) else {
            return serde_json::from_slice::<Object>(value).ok().map(|object| object.metadata);
        };
        // The field numbers are those of `Unknown.raw`, `metadata`, and the messages `ObjectMeta` and `OwnerReference`.
        let metadata = bytes_fields(bytes_fields(envelope, 2).next()?, 1).next()?;
        let text = |message, number| Some(String::from_utf8_lossy(bytes_fields(message, number).next()?).into_owned());
        let owners = bytes_fields(metadata, 13).filter_map(|owner| Some(OwnerReference { uid: text(owner, 4)? }));
        Some(Self {
            uid: text(metadata, 5)?,
            owner_references: owners.collect(),
            deletion_timestamp: text(metadata, 9),
        })
    }

    #[must_use]
    pub fn uid(&self) -> &str {
        &self.uid
    }

    /// Returns the UIDs of the objects that own this object.
    pub fn owner_uids(&self) -> impl Iterator<Item = &str> {
        self.owner_references.iter().map(|owner| &*owner.uid)
    }

    #[must_use]
    pub fn is_being_deleted(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

/// The type and name of an object. The fields are untrusted bytes, and are empty if the object does not have them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ObjectIdentity<'v> {
    pub api_version: &'v [u8],
    pub kind: &'v [u8],
    pub namespace: &'v [u8],
    pub name: &'v [u8],
}

impl<'v> ObjectIdentity<'v> {
    /// Reads a value in protobuf. Returns `None` for any other value.
    pub(crate) fn of(value: &'v [u8]) -> Option<Self> {
        let envelope = value.strip_prefix(PROTOBUF_PREFIX)?;
        let field = |message: &'v [u8], number| bytes_fields(message, number).next().unwrap_or_default();
        // The field numbers come from the messages `Unknown`, `TypeMeta` and `ObjectMeta`.
        let type_meta = field(envelope, 1);
        let metadata = field(field(envelope, 2), 1);
        let api_version = field(type_meta, 1);
        let kind = field(type_meta, 2);
        (!kind.is_empty()).then(|| Self { api_version, kind, namespace: field(metadata, 3), name: field(metadata, 1) })
    }
}

/// Returns the values of the length-delimited protobuf fields with this field number. Parse errors are ignored.
fn bytes_fields(message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    FieldReader::of(message)
        .flatten()
        .filter(move |(found, _)| *found == number)
        .filter_map(|(_, value)| value.bytes().ok())
}

/// Returns how many levels of owners each object has among these objects. The garbage collector deletes an object whose
/// owner is missing, so objects must be written in this order.
#[must_use]
pub fn ownership_depths(objects: &[ObjectMeta]) -> Vec<usize> {
    /// Ends the search if owners form a cycle.
    const MAX_DEPTH: usize = 16;
    let index: HashMap<&str, usize> = objects.iter().enumerate().map(|(at, object)| (&*object.uid, at)).collect();
    let mut depths = vec![0; objects.len()];
    for _ in 0..MAX_DEPTH {
        let depth = |object: &ObjectMeta| {
            let owners = object.owner_references.iter().filter_map(|owner| index.get(&*owner.uid));
            owners.map(|owner| depths[*owner] + 1).max().unwrap_or(0)
        };
        depths = objects.iter().map(depth).collect();
    }
    depths
}

#[cfg(test)]
mod tests {
    use quorate_boltdb::protobuf::MessageBuilder;

    use super::*;

    #[test]
    fn keys_are_assigned_to_their_namespace() {
        for (path, expected) in [
            ("namespaces/shop", Some("shop")),
            ("pods/shop/web-1", Some("shop")),
            ("services/specs/shop/web", Some("shop")),
            ("services/endpoints/shop/web", Some("shop")),
            ("example.com/widgets/shop/one", Some("shop")),
            ("pods/other/shop", Some("other")),
            ("example.com/shop/cluster-scoped", None),
            ("apiextensions.k8s.io/customresourcedefinitions/widgets.example.com", None),
            ("clusterroles/shop", None),
            ("ranges/serviceips", None),
        ] {
            assert_eq!(namespace_of(format!("{REGISTRY_PREFIX}{path}").as_bytes()), expected, "{path}");
        }
        assert_eq!(namespace_of(b"/other/pods/shop/web-1"), None);
    }

    #[test]
    fn owners_come_before_their_dependents_in_any_encoding() {
        let message = || MessageBuilder::of(Vec::new());
        let owner = message().bytes(4, b"set").encoded();
        let object = message().bytes(1, &message().bytes(5, b"pod").bytes(13, &owner).encoded()).encoded();
        let pod = [&b"k8s\0"[..], &message().bytes(2, &object).encoded()].concat();
        let values: [&[u8]; 5] = [
            &pod,
            br#"{"metadata":{"uid":"set","ownerReferences":[{"uid":"app"},{"uid":"elsewhere"}]}}"#,
            br#"{"metadata":{"uid":"app","deletionTimestamp":"2026-01-01T00:00:00Z"}}"#,
            br#"{"metadata":{"uid":"loop","ownerReferences":[{"uid":"loop"}]}}"#,
            b"k8s:enc:aescbc:v1:key",
        ];
        let objects: Vec<ObjectMeta> = values.into_iter().filter_map(ObjectMeta::of).collect();
        assert_eq!(ownership_depths(&objects), [2, 1, 0, 16]);
        assert_eq!(objects.iter().position(ObjectMeta::is_being_deleted), Some(2));
    }
}
