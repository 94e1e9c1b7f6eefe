//! Builds a member's report from its status response, or from its metrics.

use quorate_plan::membership::MemberReport;

/// Stands for a leader whose ID is unknown, because etcd's metrics only show whether there is a leader.
const UNKNOWN_LEADER: u64 = u64::MAX;

pub(crate) fn to_member_report(status: &etcd_client::StatusResponse) -> MemberReport {
    let header = status.header();
    MemberReport {
        cluster_id: format!("{:x}", header.map_or(0, etcd_client::ResponseHeader::cluster_id)),
        member_id: header.map_or(0, etcd_client::ResponseHeader::member_id),
        version: status.version().to_owned(),
        leader_id: status.leader(),
        raft_term: status.raft_term(),
        raft_index: status.raft_index(),
        raft_applied_index: status.raft_applied_index(),
        revision: header.map_or(0, etcd_client::ResponseHeader::revision),
        db_size: status.db_size(),
        db_in_use: status.raft_used_db_size(),
    }
}

/// Reads a report from a metrics page. It has no cluster ID, and its term is 0, so that the leader is always taken from
/// a real status if there is one.
pub(crate) fn report_from_metrics(page: &str) -> Option<MemberReport> {
    let after = |start: &str| page.lines().find_map(|line| line.strip_prefix(start));
    let label = |start: &str| Some(after(start)?.split_once('"')?.0);
    // Prometheus writes large numbers with an exponent.
    let number = |name: &str| format!("{:.0}", after(&format!("{name} "))?.parse::<f64>().ok()?).parse::<i64>().ok();
    let member_id = u64::from_str_radix(label("etcd_server_id{server_id=\"")?, 16).ok()?;
    Some(MemberReport {
        member_id,
        version: label("etcd_server_version{server_version=\"")?.to_owned(),
        leader_id: match (number("etcd_server_has_leader")?, number("etcd_server_is_leader")?) {
            (0, _) => 0,
            (_, 0) => UNKNOWN_LEADER,
            _ => member_id,
        },
        raft_index: number("etcd_server_proposals_committed_total")?.unsigned_abs(),
        raft_applied_index: number("etcd_server_proposals_applied_total")?.unsigned_abs(),
        revision: number("etcd_debugging_mvcc_current_revision")?,
        db_size: number("etcd_mvcc_db_total_size_in_bytes")?,
        db_in_use: number("etcd_mvcc_db_total_size_in_use_in_bytes")?,
        ..MemberReport::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_show_the_member_and_whether_it_has_a_leader() {
        for (has_leader, is_leader, leader_id) in [(0, 0, 0), (1, 0, UNKNOWN_LEADER), (1, 1, 0xa1)] {
            let page = format!(
                "etcd_debugging_mvcc_current_revision 1.234567e+06\netcd_mvcc_db_total_size_in_bytes 20480\n\
                 etcd_mvcc_db_total_size_in_use_in_bytes 16384\netcd_server_has_leader {has_leader}\n\
                 etcd_server_id{{server_id=\"a1\"}} 1\netcd_server_is_leader {is_leader}\n\
                 etcd_server_proposals_applied_total 8\netcd_server_proposals_committed_total 9\n\
                 etcd_server_version{{server_version=\"3.6.4\"}} 1\n"
            );
            let report = report_from_metrics(&page).unwrap();
            assert_eq!((report.member_id, report.leader_id, report.revision), (0xa1, leader_id, 1_234_567));
            assert_eq!((report.version.as_str(), report.raft_applied_index), ("3.6.4", 8));
        }
        assert_eq!(report_from_metrics("404 page not found"), None);
    }
}
