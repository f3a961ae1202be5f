//! A node's mailbox: short-lived messages in its memory, through which the load generators of one test find each other.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub const ROUTE: &str = "/api/v1/node/mailbox";

/// Stores messages, and then fetches others.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MailboxRequest {
    /// Texts by key. Each replaces the message with its key.
    pub put: BTreeMap<String, String>,
    /// Fetches the messages whose keys have this prefix.
    pub read: Option<String>,
    /// Fetches and removes the messages whose keys have this prefix.
    pub take: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MailboxMessage {
    pub key: String,
    pub text: String,
    /// Milliseconds since the node stored it.
    pub age_ms: u64,
}
