//! Calls about links to pictures.

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::inbox::LetterAnswer;
use image_cloud_base::protocol::share_links::{LinkMade, LinkRequest, Links, route};
use reqwest::Method;

use super::cluster::Cluster;
use super::error::ClientError;
use super::signer::{Signer, fresh_id};

impl Cluster {
    /// Makes a link to pictures of the signer.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn make_link(
        &self,
        signer: &Signer,
        id: RequestId,
        request: &LinkRequest,
    ) -> Result<LinkMade, ClientError> {
        self.post_signed(signer, id, route::LINKS, request).await
    }

    /// The signer's links.
    ///
    /// # Errors
    /// [`ClientError`].
    pub async fn picture_links(&self, signer: &Signer) -> Result<Links, ClientError> {
        self.signed(signer, fresh_id(), Method::GET, route::LINKS, Vec::new()).await
    }

    /// Takes a link back.
    ///
    /// # Errors
    /// [`ClientError`]; [`ProblemCode::NotFound`](crate::protocol::problem::ProblemCode::NotFound) if there is none with this number.
    pub async fn close_link(&self, signer: &Signer, number: u64) -> Result<LetterAnswer, ClientError> {
        self.signed(signer, fresh_id(), Method::DELETE, &format!("{}?number={number}", route::LINKS), Vec::new()).await
    }
}
