//! The protobuf messages with which a server forwards writes to the leader.

use bytes::Bytes;
use prost::Message;

use super::command::{ClientCommand, CommandResponse, WriteCommand};
use super::error::EngineError;
use crate::auth::AuthError;
use crate::auth::access::Caller;
use crate::remote::tables::{JournalEntry, JournalPosition};

/// The leader declines the remaining commands of a batch once its responses have this size.
pub(super) const MAX_RESULT_BYTES: usize = 8 << 20;

/// A batch of commands that a server sends to the leader.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ForwardRequest {
    /// The sender's cluster ID.
    #[prost(fixed64, tag = "1")]
    pub(super) cluster: u64,
    /// The encoded `BatchId`.
    #[prost(bytes = "vec", tag = "2")]
    pub(super) id: Vec<u8>,
    /// The sender's last entry, without data.
    #[prost(message, optional, tag = "3")]
    pub(super) known: Option<WireEntry>,
    #[prost(message, repeated, tag = "4")]
    pub(super) commands: Vec<WireCommand>,
}

/// A `ClientCommand` in protobuf form.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireCommand {
    #[prost(oneof = "WriteCommand", tags = "1, 2, 3, 4, 5, 6")]
    command: Option<WriteCommand>,
    /// The caller's identity, which the sending server has verified. It is missing for an anonymous caller.
    #[prost(oneof = "WireCaller", tags = "12, 13, 14, 15")]
    caller: Option<WireCaller>,
}

/// A `Caller` in protobuf form.
#[derive(Clone, PartialEq, prost::Oneof)]
enum WireCaller {
    #[prost(bool, tag = "12")]
    Server(bool),
    #[prost(bool, tag = "13")]
    InvalidToken(bool),
    #[prost(bytes = "bytes", tag = "14")]
    Certificate(Bytes),
    /// The password ID, followed by the user name.
    #[prost(bytes = "bytes", tag = "15")]
    Token(Bytes),
}

impl WireCommand {
    pub(super) fn from_command(ClientCommand { caller, command }: ClientCommand) -> Self {
        let caller = match caller {
            Caller::Anonymous => None,
            Caller::Server => Some(WireCaller::Server(true)),
            Caller::InvalidToken | Caller::Rejected(_) => Some(WireCaller::InvalidToken(true)),
            Caller::Certificate(name) => Some(WireCaller::Certificate(name)),
            Caller::Token { user, password_id } => Some(WireCaller::Token([&password_id[..], &user].concat().into())),
        };
        Self { command: Some(command), caller }
    }

    /// Returns `None` if the message is malformed.
    pub(super) fn into_command(self) -> Option<ClientCommand> {
        let caller = match self.caller {
            None => Caller::Anonymous,
            Some(WireCaller::Server(_)) => Caller::Server,
            Some(WireCaller::InvalidToken(_)) => Caller::InvalidToken,
            Some(WireCaller::Certificate(name)) => Caller::Certificate(name),
            Some(WireCaller::Token(bytes)) => {
                let (password_id, user) = bytes.split_first_chunk()?;
                Caller::Token { user: bytes.slice_ref(user), password_id: *password_id }
            }
        };
        Some(ClientCommand { caller, command: self.command? })
    }
}

/// The leader's reply after it has committed a forwarded batch.
#[derive(Clone, PartialEq, Message)]
pub(super) struct ForwardReply {
    /// One result for each command, in order.
    #[prost(message, repeated, tag = "1")]
    pub(super) results: Vec<WireResult>,
    /// The leader's last entry after the commit, without data.
    #[prost(message, optional, tag = "2")]
    pub(super) newest: Option<WireEntry>,
    /// The entries after the sender's last entry, if the leader has verified that they follow it.
    #[prost(message, repeated, tag = "3")]
    pub(super) entries: Vec<WireEntry>,
}

/// A journal entry, or only its position, in protobuf form.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireEntry {
    #[prost(int64, tag = "1")]
    seq: i64,
    #[prost(sfixed64, tag = "2")]
    mark: i64,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

impl WireEntry {
    /// Encodes a position without data.
    pub(super) fn from_position(JournalPosition { seq, mark }: JournalPosition) -> Self {
        Self { seq, mark, data: Bytes::new() }
    }

    pub(super) fn from_entry(entry: JournalEntry) -> Self {
        Self { data: entry.data, ..Self::from_position(entry.position) }
    }

    pub(super) fn into_entry(self) -> JournalEntry {
        JournalEntry { position: JournalPosition { seq: self.seq, mark: self.mark }, data: self.data }
    }
}

/// The response to one forwarded command, or its error.
#[derive(Clone, PartialEq, Message)]
pub(super) struct WireResult {
    #[prost(oneof = "CommandResponse", tags = "1, 2, 3, 4, 5, 6")]
    response: Option<CommandResponse>,
    /// The error, as an index into `WIRE_ERRORS`.
    #[prost(uint32, optional, tag = "14")]
    refusal: Option<u32>,
    /// The error message, which is used if the receiver does not recognise the index.
    #[prost(string, tag = "15")]
    message: String,
}

/// The errors that keep their type when they are forwarded. Servers of different versions exchange them by index, so
/// only append to this list.
const WIRE_ERRORS: [EngineError; 12] = [
    EngineError::KeyNotFound,
    EngineError::Compacted,
    EngineError::FutureRevision,
    EngineError::LeaseTtlTooLarge,
    EngineError::LeaseNotFound,
    EngineError::LeaseExists,
    EngineError::NoSpace,
    EngineError::Corrupt,
    EngineError::TooManyRequests,
    EngineError::Auth(AuthError::UserEmpty),
    EngineError::Auth(AuthError::InvalidToken),
    EngineError::Auth(AuthError::PermissionDenied),
];

impl WireResult {
    pub(super) fn from_result(result: Result<CommandResponse, EngineError>) -> Self {
        match result {
            Ok(response) => Self { response: Some(response), ..Self::default() },
            Err(refusal) => {
                let is_same = |known: &EngineError| match (known, &refusal) {
                    (EngineError::Auth(known), EngineError::Auth(refusal)) => known == refusal,
                    _ => std::mem::discriminant(known) == std::mem::discriminant(&refusal),
                };
                let index = WIRE_ERRORS.iter().position(is_same).and_then(|index| u32::try_from(index).ok());
                Self { response: None, refusal: index, message: refusal.to_string() }
            }
        }
    }

    /// Checks whether the leader has left the command undone, because it had no memory for the response.
    pub(super) fn is_declined(&self) -> bool {
        matches!(self.known_error(), Some(EngineError::TooManyRequests))
    }

    fn known_error(&self) -> Option<EngineError> {
        WIRE_ERRORS.get(self.refusal? as usize).cloned()
    }

    pub(super) fn into_result(self) -> Result<CommandResponse, EngineError> {
        let known = self.known_error();
        self.response.ok_or_else(|| known.unwrap_or(EngineError::FromLeader(self.message)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_keep_their_meaning_on_the_wire() {
        let across = |refusal| WireResult::from_result(Err(refusal)).into_result().unwrap_err();
        assert!(matches!(across(EngineError::LeaseNotFound), EngineError::LeaseNotFound));
        assert_eq!(across(EngineError::Stopped).to_string(), EngineError::Stopped.to_string());
        let denied = across(AuthError::PermissionDenied.into());
        assert!(matches!(denied, EngineError::Auth(AuthError::PermissionDenied)));
    }

    #[test]
    fn callers_keep_their_identity_on_the_wire() {
        for caller in [
            Caller::Server,
            Caller::Anonymous,
            Caller::InvalidToken,
            Caller::Certificate("app".into()),
            Caller::Token { user: "app".into(), password_id: [7; 16] },
        ] {
            let command = WriteCommand::Put(crate::api::proto::PutRequest::default());
            let sent = WireCommand::from_command(ClientCommand { caller: caller.clone(), command }).encode_to_vec();
            assert_eq!(WireCommand::decode(&sent[..]).unwrap().into_command().unwrap().caller, caller);
        }
    }
}
