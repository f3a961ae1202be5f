//! Share link API.

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::inbox::LetterAnswer;
use image_cloud_base::protocol::share_links::{LinkMade, LinkRequest, Links, route};
use reqwest::Method;

use super::cluster::Cluster;
use super::error::ClientError;
use super::signer::{Signer, fresh_id};

impl Cluster {
    /// Creates a share link for images owned by the signer.
    pub async fn make_link(
        &self,
        signer: &Signer,
        id: RequestId,
        request: &LinkRequest,
    ) -> Result<LinkMade, ClientError> {
        self.post_signed(signer, id, route::LINKS, request).await
    }

    /// Returns the signer's share links.
    pub async fn picture_links(&self, signer: &Signer) -> Result<Links, ClientError> {
        self.signed(signer, fresh_id(), Method::GET, route::LINKS, Vec::new()).await
    }

    /// Revokes a share link.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::NotFound`](image_cloud_base::protocol::problem::ProblemCode::NotFound) if there is no
    /// link with this number.
    pub async fn close_link(&self, signer: &Signer, number: u64) -> Result<LetterAnswer, ClientError> {
        self.signed(signer, fresh_id(), Method::DELETE, &format!("{}?number={number}", route::LINKS), Vec::new()).await
    }
}
