//! Inbox API. An inbox item is a request for views or an offer of an image.

use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::inbox::{InboxItem, InboxPage, InboxRequest, InboxResponse, MAX_INBOX_PAGE_SIZE, route};
use reqwest::Method;

use super::cluster_client::Cluster;
use super::error::ClientError;
use super::http::to_json;
use super::request_signer::{UserRequestSigner, new_request_id};

impl Cluster {
    /// Creates an inbox item or responds to one.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`](image_cloud_protocol::problem_details::ProblemCode::Conflict) if the
    /// item already has a different response.
    pub async fn send_inbox_request(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &InboxRequest,
    ) -> Result<InboxResponse, ClientError> {
        self.post_signed(signer, id, route::INBOX, request).await
    }

    /// Approves a request for views, with the owner's fence.
    #[doc(hidden)]
    pub async fn send_approval(
        &self,
        signer: &UserRequestSigner,
        approval: &InboxRequest,
        fence: Option<u64>,
    ) -> Result<InboxResponse, ClientError> {
        self.send_fenced(signer, new_request_id(), Method::POST, route::INBOX, to_json(approval)?, fence).await
    }

    /// Returns the signer's sent and received inbox items, oldest first.
    pub async fn list_inbox(&self, signer: &UserRequestSigner) -> Result<Vec<InboxItem>, ClientError> {
        let mut items: Vec<InboxItem> = Vec::new();
        loop {
            let after = items.last().map_or(0, |last| last.number);
            let page = self.inbox_page(signer, after, MAX_INBOX_PAGE_SIZE).await?;
            let is_last = !page.more || page.items.is_empty();
            items.extend(page.items);
            if is_last {
                return Ok(items);
            }
        }
    }

    /// Returns the signer's inbox item with the given number, if any.
    pub async fn inbox_item(&self, signer: &UserRequestSigner, number: u64) -> Result<Option<InboxItem>, ClientError> {
        let after = number.saturating_sub(1);
        let limit = 1;
        let page = self.inbox_page(signer, after, limit).await?;
        // If the item does not exist, the page may start with a later one.
        let first_item = page.items.into_iter().next();
        Ok(first_item.filter(|item| item.number == number))
    }

    /// Returns up to `limit` items with numbers above `after`.
    async fn inbox_page(&self, signer: &UserRequestSigner, after: u64, limit: usize) -> Result<InboxPage, ClientError> {
        let path = format!("{}?after={after}&limit={limit}", route::INBOX);
        self.send_signed(signer, new_request_id(), Method::GET, &path, Vec::new()).await
    }
}
