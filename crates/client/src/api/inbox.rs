//! Inbox API: view requests and image offers.

use image_cloud_base::id::RequestId;
use image_cloud_base::protocol::inbox::{LETTERS_LIMIT, Letter, LetterAnswer, LetterRequest, Letters, route};
use reqwest::Method;

use super::cluster::Cluster;
use super::error::ClientError;
use super::signer::{Signer, fresh_id};

impl Cluster {
    /// Creates an inbox item or responds to one.
    ///
    /// # Errors
    /// Fails with [`ProblemCode::Conflict`](image_cloud_base::protocol::problem::ProblemCode::Conflict) if the item
    /// already has a different response.
    pub async fn write_letter(
        &self,
        signer: &Signer,
        id: RequestId,
        request: &LetterRequest,
    ) -> Result<LetterAnswer, ClientError> {
        self.post_signed(signer, id, route::LETTERS, request).await
    }

    /// Returns the signer's sent and received inbox items, oldest first.
    pub async fn letters(&self, signer: &Signer) -> Result<Vec<Letter>, ClientError> {
        let mut letters: Vec<Letter> = Vec::new();
        loop {
            let page = self.letters_after(signer, letters.last().map_or(0, |last| last.number), LETTERS_LIMIT).await?;
            let is_last = !page.more || page.letters.is_empty();
            letters.extend(page.letters);
            if is_last {
                return Ok(letters);
            }
        }
    }

    /// Returns the signer's inbox item with the given number, if any.
    pub async fn letter(&self, signer: &Signer, number: u64) -> Result<Option<Letter>, ClientError> {
        let page = self.letters_after(signer, number.saturating_sub(1), 1).await?;
        Ok(page.letters.into_iter().next().filter(|letter| letter.number == number))
    }

    async fn letters_after(&self, signer: &Signer, after: u64, limit: usize) -> Result<Letters, ClientError> {
        let path = format!("{}?after={after}&limit={limit}", route::LETTERS);
        self.signed(signer, fresh_id(), Method::GET, &path, Vec::new()).await
    }
}
