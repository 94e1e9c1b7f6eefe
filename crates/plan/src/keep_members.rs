//! Plans `quorate member keep`, which removes every member that is not named.

use crate::membership::{Member, RemovalRefusal, blocked_links, plan_removal, select};

/// Why the cluster cannot be reduced to the named members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeepRefusal {
    /// None of the names is a member, which suggests the wrong cluster or mistyped names.
    NoneNamed,
    /// This name is not a member, so it may be a mistyped name of the serving member that would be removed.
    UnknownName { name: String, removed: String },
    /// Removing the member with this ID would not be safe when its turn comes.
    Unsafe(u64, RemovalRefusal),
}

/// Checks whether one of `names` is the member's node name, member name or ID.
fn is_named(member: &Member, names: &[String]) -> bool {
    names.iter().any(|name| select(std::slice::from_ref(member), name).is_ok())
}

/// Returns the members to remove, in an order that keeps the quorum at every step. Members that do not serve go first,
/// because that makes the quorum safer, and the member that runs the plan goes last.
///
/// A learner without a name is left alone, because it may be one of the named servers while it joins.
///
/// # Errors
/// Fails if a name may be mistyped, or if any removal would be unsafe. Nothing should be removed in that case.
pub fn plan<'a>(members: &'a [Member], names: &[String]) -> Result<Vec<&'a Member>, KeepRefusal> {
    if !members.iter().any(|member| is_named(member, names)) {
        return Err(KeepRefusal::NoneNamed);
    }

    let is_joining = |member: &Member| member.node.is_empty() && !member.votes();
    let mut surplus: Vec<&Member> =
        members.iter().filter(|member| !is_named(member, names) && !is_joining(member)).collect();

    let blocked = blocked_links(members);
    surplus.sort_by_key(|member| {
        let has_no_faults = member.faults.stall.is_none()
            && !member.faults.is_unreported
            && !blocked.iter().any(|link| link.to.id() == member.id());
        (member.is_self, member.serves(), has_no_faults, member.votes(), member.id())
    });

    let unknown = names.iter().find(|name| !members.iter().any(|member| is_named(member, std::slice::from_ref(name))));
    if let Some((name, member)) = unknown.zip(surplus.iter().find(|member| member.serves())) {
        return Err(KeepRefusal::UnknownName { name: name.clone(), removed: member.name().to_owned() });
    }

    let mut remaining = members.to_vec();
    for member in &surplus {
        plan_removal(&remaining, member.id()).map_err(|refusal| KeepRefusal::Unsafe(member.id(), refusal))?;
        remaining.retain(|other| other.id() != member.id());
    }

    Ok(surplus)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fixtures::members;
    use crate::membership::ClusterSize;

    fn names(ids: &[u64]) -> Vec<String> {
        ids.iter().map(|id| format!("node{id}")).collect()
    }

    /// The plan runs on member 1. A lowercase letter is a member that does not respond.
    #[test]
    fn surplus_members_are_removed_in_a_safe_order() {
        for (cluster, kept, expected) in [
            ("VVVVV", &[1, 2, 3][..], Some(&[4, 5][..])),
            ("VVV", &[1, 2, 3, 4, 5], Some(&[])),
            ("VVv", &[1], Some(&[3, 2])),
            ("VVu", &[1], Some(&[3, 2])),
            ("VVV", &[3], Some(&[2, 1])),
            ("VVVL", &[1, 2], Some(&[4, 3])),
            // The members that would remain have no quorum.
            ("VVv", &[3], None),
            ("VvvVV", &[1, 2, 3], None),
            ("Vvv", &[1], None),
            ("VVV", &[7, 8], None),
            // An unknown name may replace a member that is down, but may be a typo if that member is serving.
            ("VVv", &[1, 2, 33], Some(&[3])),
            ("VVV", &[1, 2, 33], None),
        ] {
            let all = members(cluster);
            let order = plan(&all, &names(kept)).ok().map(|order| order.iter().map(|one| one.id()).collect::<Vec<_>>());
            assert_eq!(order.as_deref(), expected, "{cluster} {kept:?}");
        }
    }

    #[test]
    fn learner_without_a_name_is_kept() {
        let mut all = members("VVl");
        (all[2].node, all[2].listed.name) = (String::new(), String::new());
        assert_eq!(plan(&all, &names(&[1, 2, 3])), Ok(Vec::new()));
    }

    proptest! {
        #[test]
        fn plan_leaves_exactly_the_named_members_with_a_quorum(
            cluster in "V[VvLl]{0,6}",
            kept in prop::collection::vec(1..9_u64, 1..6),
        ) {
            let all = members(&cluster);
            if let Ok(order) = plan(&all, &names(&kept)) {
                let left: Vec<&Member> = all.iter().filter(|member| !order.contains(member)).collect();
                let named: Vec<&Member> = all.iter().filter(|member| kept.contains(&member.id())).collect();
                prop_assert_eq!(&left, &named);
                prop_assert!(order.is_empty() || ClusterSize::of(left).has_quorum());
            }
        }
    }
}
