//! The mailbox endpoint, through which load generators on different machines exchange short-lived messages. Messages
//! stay in this node's memory and are not replicated, so the mailbox works without a quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_web::{HttpResponse, web};
use image_cloud_base::time::now;
use image_cloud_protocol::mailbox;
use image_cloud_protocol::mailbox::{MailboxMessage, MailboxRequest};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::time::MonotonicTime;
use parking_lot::Mutex;

use super::authorization::UnloggedAdminRequest;
use super::body_limits::LargeJsonBody;
use super::error::ApiError;
use super::openapi_errors::CommandErrors;

const MESSAGE_LIFETIME: Duration = Duration::from_secs(60);
/// Limits the size of all messages together, and thereby of a response.
const MAX_BYTES: usize = 6 << 20;
/// What a message costs in addition to its key and text.
const MESSAGE_OVERHEAD_BYTES: usize = 1024;

/// The stored messages, by key.
#[derive(Default)]
pub struct Mailbox {
    messages: BTreeMap<String, StoredMessage>,
}

struct StoredMessage {
    text: String,
    stored_at: MonotonicTime,
}

impl Mailbox {
    /// Stores the messages in `put`, then returns those whose keys start with the prefix `read` or `take`. The messages
    /// that match `take` are removed.
    fn exchange(&mut self, now: MonotonicTime, request: MailboxRequest) -> Result<Vec<MailboxMessage>, ProblemDetails> {
        let MailboxRequest { put: new_texts, read: read_prefix, take: take_prefix } = request;
        self.messages.retain(|_, message| now.since(message.stored_at) < MESSAGE_LIFETIME);

        if self.size_after_storing(&new_texts) > MAX_BYTES {
            return Err(ProblemDetails::new(ProblemCode::Overloaded, "the mailbox is full; hint: retry later"));
        }
        for (key, text) in new_texts {
            self.messages.insert(key, StoredMessage { text, stored_at: now });
        }

        let mut fetched = Vec::new();
        for (key, message) in &self.messages {
            if has_prefix(key, take_prefix.as_deref()) || has_prefix(key, read_prefix.as_deref()) {
                let age_ms = now.since(message.stored_at).as_millis() as u64;
                fetched.push(MailboxMessage { key: key.clone(), text: message.text.clone(), age_ms });
            }
        }
        self.messages.retain(|key, _| !has_prefix(key, take_prefix.as_deref()));
        Ok(fetched)
    }

    fn size_after_storing(&self, new_texts: &BTreeMap<String, String>) -> usize {
        let mut bytes = new_texts.iter().map(|(key, text)| message_size(key, text)).sum();
        for (key, message) in &self.messages {
            let is_replaced = new_texts.contains_key(key);
            if !is_replaced {
                bytes += message_size(key, &message.text);
            }
        }
        bytes
    }
}

/// Exchange messages through the node
///
/// The load generators of `demo --machines` meet here. The node keeps up to 6 MiB of messages in memory, each for a
/// minute.
#[utoipa::path(post, path = mailbox::ROUTE, operation_id = "node_mailbox", tag = "node", security(("admin_token" = [])),
    request_body = MailboxRequest,
    responses((status = 200, description = "The fetched messages", body = Vec<MailboxMessage>), CommandErrors))]
pub async fn exchange(
    mailbox: web::Data<Mutex<Mailbox>>,
    request: LargeJsonBody<MailboxRequest>,
) -> Result<HttpResponse, ApiError> {
    let messages = mailbox.lock().exchange(now(), request.0)?;
    let mut response = HttpResponse::Ok();
    response.extensions_mut().insert(UnloggedAdminRequest);
    Ok(response.json(messages))
}

fn message_size(key: &str, text: &str) -> usize {
    key.len() + text.len() + MESSAGE_OVERHEAD_BYTES
}

fn has_prefix(key: &str, prefix: Option<&str>) -> bool {
    prefix.is_some_and(|prefix| key.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, text: &str) -> MailboxRequest {
        MailboxRequest { put: [(key.to_owned(), text.to_owned())].into(), ..MailboxRequest::default() }
    }

    fn at(seconds: u64) -> MonotonicTime {
        MonotonicTime(0) + Duration::from_secs(seconds)
    }

    #[test]
    fn messages_are_fetched_by_prefix_until_they_are_taken_or_expire() {
        let mut mailbox = Mailbox::default();
        for (key, text) in [("a/1", "old"), ("a/1", "new"), ("b/1", "once"), ("c/1", "other")] {
            assert_eq!(mailbox.exchange(at(1), put(key, text)).unwrap(), []);
        }
        let mut fetch = |seconds| {
            let request = MailboxRequest { read: Some("a/".into()), take: Some("b/".into()), put: [].into() };
            let messages = mailbox.exchange(at(seconds), request).unwrap();
            messages.iter().map(|message| format!("{} {}", message.text, message.age_ms)).collect::<Vec<_>>()
        };
        assert_eq!(fetch(3), ["new 2000", "once 2000"]);
        assert_eq!(fetch(60), ["new 59000"]);
        assert!(fetch(61).is_empty());
    }

    #[test]
    fn full_mailbox_rejects_new_messages_but_replaces_old_ones() {
        let (mut mailbox, half) = (Mailbox::default(), "x".repeat(MAX_BYTES / 2));
        assert!(mailbox.exchange(at(0), put("a", &half)).is_ok());
        assert_eq!(mailbox.exchange(at(0), put("b", &half)).unwrap_err().code, ProblemCode::Overloaded);
        assert!(mailbox.exchange(at(0), put("a", &half)).is_ok());
        assert!(mailbox.exchange(at(60), put("b", &half)).is_ok());
    }
}
