//! Share link API. A share link lets a recipient view images in a browser, without registering as a user.

use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::inbox::InboxResponse;
use image_cloud_protocol::share_links::{
    CreateShareLinkRequest, CreateShareLinkResponse, PutShareLinkRequest, ShareLinkList, ShareLinkListResponse, route,
};
use reqwest::Method;

use super::cluster_client::Cluster;
use super::error::ClientError;
use super::request_signer::{UserRequestSigner, new_request_id};

impl Cluster {
    /// Creates a share link for images owned by the signer.
    pub async fn create_share_link(
        &self,
        signer: &UserRequestSigner,
        id: RequestId,
        request: &CreateShareLinkRequest,
    ) -> Result<CreateShareLinkResponse, ClientError> {
        self.post_signed(signer, id, route::SHARE_LINKS, request).await
    }

    /// Returns the signer's share links.
    pub async fn list_share_links(&self, signer: &UserRequestSigner) -> Result<ShareLinkList, ClientError> {
        self.send_signed(signer, new_request_id(), Method::GET, route::SHARE_LINKS, Vec::new()).await
    }

    /// Like [`list_share_links`](Self::list_share_links), but decodes more of the same response: the details that an
    /// edit needs.
    #[doc(hidden)]
    pub async fn describe_share_links(&self, signer: &UserRequestSigner) -> Result<ShareLinkListResponse, ClientError> {
        self.send_signed(signer, new_request_id(), Method::GET, route::SHARE_LINKS, Vec::new()).await
    }

    /// Creates or edits a share link.
    #[doc(hidden)]
    pub async fn put_share_link(
        &self,
        signer: &UserRequestSigner,
        request: &PutShareLinkRequest,
        fence: Option<u64>,
    ) -> Result<CreateShareLinkResponse, ClientError> {
        let body = serde_json::to_vec(request).expect("request should serialize to JSON");
        self.send_fenced(signer, new_request_id(), Method::PUT, route::SHARE_LINKS, body, fence).await
    }

    /// Revokes a share link.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::NotFound`](image_cloud_protocol::problem_details::ProblemCode::NotFound) if
    /// there is no link with this number.
    pub async fn revoke_share_link(
        &self,
        signer: &UserRequestSigner,
        number: u64,
    ) -> Result<InboxResponse, ClientError> {
        let path = format!("{}?number={number}", route::SHARE_LINKS);
        self.send_signed(signer, new_request_id(), Method::DELETE, &path, Vec::new()).await
    }
}
