//! Rewrites the member list for clients without a certificate, so that a client that discovers endpoints stays on URLs
//! that it can use. etcd itself only lists the port that requires a certificate.

use std::sync::Arc;

use prost::Message as _;
use quorate_config::ClientUrl;
use quorate_config::server_url::ServerUrl;
use quorate_services::context::ServerContext;
use quorate_sql::api::proto::MemberListResponse;
use serde_json::Value;

/// Returns a member's URLs of the listener's kind, or `None` if its server has not published them.
type PublishedUrls = dyn Fn(u64) -> Option<Vec<String>> + Send + Sync;

/// Rewrites the member lists for the clients of one listener.
pub(super) struct MemberListRewriter {
    listener: ClientUrl,
    /// The URL of the listener, as clients discover it.
    own_url: String,
    /// Whether the listener only serves this machine, so that it shows nothing about the other servers.
    is_local: bool,
    /// Whether clients discover the listener at the node's own address, and not in another network.
    is_at_node: bool,
    published: Box<PublishedUrls>,
}

impl MemberListRewriter {
    pub(super) fn new(listener: ClientUrl, context: Arc<ServerContext>) -> Self {
        let node_ip = context.config.node_ip();
        let address = listener.advertised_ip.unwrap_or(listener.address.ip());
        Self {
            listener,
            is_at_node: address.is_unspecified() || address == node_ip,
            own_url: context.config.advertised_client_url(&listener),
            is_local: listener.is_local(node_ip),
            published: Box::new(move |id| context.directory.client_urls(&format!("{id:x}"), listener.access)),
        }
    }

    /// Returns the URLs to list for the member `id` instead of `listed`. They all have the listener's scheme, because
    /// clients use the same TLS settings for all endpoints.
    fn client_urls(&self, id: u64, is_own: bool, listed: &[String]) -> Vec<String> {
        let scheme = if self.listener.is_tls { "https://" } else { "http://" };
        if is_own {
            return vec![self.own_url.clone()];
        }
        if let Some(published) = (self.published)(id) {
            return published.into_iter().filter(|url| url.starts_with(scheme)).collect();
        }
        if self.is_local {
            return Vec::new();
        }
        let port = self.listener.address.port();
        let usable = |url: &String| match url.parse::<ServerUrl>() {
            // Assume that a server that has just joined, or runs an earlier release, is configured like this server.
            Ok(url) if self.is_at_node => Some(ServerUrl { port, ..url }.to_string().replacen("https://", scheme, 1)),
            // Its address in the clients' network is unknown until it has published it.
            Ok(_) => None,
            // A member that has not been adopted serves plain HTTP itself.
            Err(_) => url.starts_with(scheme).then(|| url.clone()),
        };
        listed.iter().filter_map(usable).collect()
    }

    /// Returns the rewritten protobuf message, or `None` if `message` is not a member list.
    ///
    /// The method is not known here, because it is in the compressed headers of the request. A member list is
    /// recognized by its fields instead. No other response has the same field types and names the responding member.
    pub(super) fn rewrite_protobuf(&self, message: &[u8]) -> Option<Vec<u8>> {
        let mut list = MemberListResponse::decode(message).ok()?;
        let own = list.header.as_ref()?.member_id;
        let has_own = list.members.iter().any(|member| member.id == own && !member.client_ur_ls.is_empty());
        // If the length differs, the message has other fields, which must not be dropped.
        if !has_own || list.encoded_len() != message.len() {
            return None;
        }
        for member in &mut list.members {
            member.client_ur_ls = self.client_urls(member.id, member.id == own, &member.client_ur_ls);
        }
        Some(list.encode_to_vec())
    }

    /// Returns the rewritten response of the JSON gateway, or `None` if `body` is not a member list.
    pub(super) fn rewrite_json(&self, body: &[u8]) -> Option<Vec<u8>> {
        let number = |value: &Value| value.as_str()?.parse::<u64>().ok();
        let mut list: Value = serde_json::from_slice(body).ok()?;
        let own = number(&list["header"]["member_id"])?;
        for member in list.get_mut("members")?.as_array_mut()? {
            let id = number(&member["ID"])?;
            let listed: Vec<String> = serde_json::from_value(member["clientURLs"].clone()).unwrap_or_default();
            member.as_object_mut()?.insert("clientURLs".into(), self.client_urls(id, id == own, &listed).into());
        }
        serde_json::to_vec(&list).ok()
    }
}

/// Checks whether a protobuf message that begins with these bytes could be a member list, in which the header is
/// followed by a member that begins with its ID.
pub(super) fn may_begin_member_list(start: &[u8]) -> bool {
    const HEADER_TAG: u8 = 0x0a;
    const MEMBER_TAG: u8 = 0x12;
    const ID_TAG: u8 = 0x08;
    /// Leases and alarms also begin with an ID, but are too short to have a URL.
    const MIN_MEMBER_BYTES: u8 = 14;
    let [HEADER_TAG, header_length, rest @ ..] = start else { return start.len() < 2 };
    match rest.get(usize::from(*header_length)..).unwrap_or_default() {
        // The member's length takes one or two bytes.
        [MEMBER_TAG, MIN_MEMBER_BYTES..0x80, ID_TAG, ..] | [MEMBER_TAG, 0x80..=0xff, _, ID_TAG, ..] => true,
        member => member.len() < 4,
    }
}

#[cfg(test)]
mod tests {
    use quorate_plan::client_access::ClientAccess;
    use quorate_sql::api::proto::{KeyValue, Member, MemberAddResponse, RangeResponse, ResponseHeader};

    use super::*;

    /// This server is member 1. Member 2 has published URLs, member 3 has none, and member 4 has not published yet.
    fn rewriter(is_local: bool) -> MemberListRewriter {
        let published = |id| match id {
            2 => Some(vec!["https://b:1".to_owned(), "http://b:2391".to_owned()]),
            3 => Some(Vec::new()),
            _ => None,
        };
        let listener = ClientUrl::parse("http://0.0.0.0:2390", ClientAccess::Open).unwrap();
        MemberListRewriter {
            listener,
            own_url: "http://a:2390".into(),
            is_local,
            is_at_node: true,
            published: Box::new(published),
        }
    }

    fn list() -> MemberListResponse {
        let member =
            |(id, host)| Member { id, client_ur_ls: vec![format!("https://{host}:2379")], ..Member::default() };
        let header = Some(ResponseHeader { member_id: 1, ..ResponseHeader::default() });
        MemberListResponse { header, members: (1..).zip(["a", "b", "c", "[::4]"]).map(member).collect() }
    }

    #[test]
    fn members_get_the_urls_that_the_client_can_use() {
        for (is_local, guess) in [(false, "http://[::4]:2390"), (true, "")] {
            let rewritten = rewriter(is_local).rewrite_protobuf(&list().encode_to_vec()).unwrap();
            let members = MemberListResponse::decode(rewritten.as_slice()).unwrap().members;
            let urls: Vec<String> = members.iter().map(|member| member.client_ur_ls.join(",")).collect();
            assert_eq!(urls, ["http://a:2390", "http://b:2391", "", guess]);
        }
    }

    #[test]
    fn url_in_another_network_is_never_guessed() {
        let rewriter = MemberListRewriter { is_at_node: false, ..rewriter(false) };
        assert!(rewriter.client_urls(4, false, &["https://d:2378".to_owned()]).is_empty());
        assert_eq!(rewriter.client_urls(4, false, &["http://d:2379".to_owned()]), ["http://d:2379"]);
    }

    #[test]
    fn every_beginning_of_a_member_list_is_recognized() {
        for name_length in [0, 300] {
            let mut list = list();
            list.members[0].name = "n".repeat(name_length);
            let message = list.encode_to_vec();
            assert!((0..message.len()).all(|end| may_begin_member_list(&message[..end])));
        }
    }

    #[test]
    fn other_responses_are_never_rewritten() {
        let MemberListResponse { header, members } = list();
        let (key, value) = (members[0].encode_to_vec().into(), list().encode_to_vec().into());
        let pair = KeyValue { key, value, ..KeyValue::default() };
        let range = RangeResponse { header, kvs: vec![pair], ..RangeResponse::default() };
        assert!(!may_begin_member_list(&range.encode_to_vec()));
        let added = MemberAddResponse { header, member: Some(members[0].clone()), members };
        for message in [range.encode_to_vec(), added.encode_to_vec(), Vec::new()] {
            assert_eq!(rewriter(false).rewrite_protobuf(&message), None);
        }
        assert_eq!(rewriter(false).rewrite_json(br#"{"error":"permission denied","code":7}"#), None);
    }
}
