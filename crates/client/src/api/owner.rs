//! An owner's fence and record (`protocol/src/owner.rs`), from cluster version 14.

use image_cloud_protocol::blobs::FileHash;
use image_cloud_protocol::owner::{OwnerChangeResponse, OwnerState, RecordWriteRequest, route};
use reqwest::Method;

use super::cluster_client::Cluster;
use super::error::ClientError;
use super::request_signer::{UserRequestSigner, new_request_id};

impl Cluster {
    /// Returns the signer's fence, and at least the parts of the record that follow `after`.
    #[doc(hidden)]
    pub async fn owner_state(
        &self,
        signer: &UserRequestSigner,
        after: Option<FileHash>,
    ) -> Result<OwnerState, ClientError> {
        let query = after.map(|hash| format!("?after={hash}")).unwrap_or_default();
        let path = format!("{}{query}", route::OWNER);
        self.send_signed(signer, new_request_id(), Method::GET, &path, Vec::new()).await
    }

    #[doc(hidden)]
    pub async fn raise_fence(&self, signer: &UserRequestSigner) -> Result<OwnerChangeResponse, ClientError> {
        self.send_signed(signer, new_request_id(), Method::POST, route::FENCE, Vec::new()).await
    }

    #[doc(hidden)]
    pub async fn write_record(
        &self,
        signer: &UserRequestSigner,
        request: &RecordWriteRequest,
    ) -> Result<OwnerChangeResponse, ClientError> {
        self.post_signed(signer, new_request_id(), route::RECORD, request).await
    }

    /// Downloads a part of the signer's record that is not inline.
    #[doc(hidden)]
    pub async fn read_record_part(&self, signer: &UserRequestSigner, hash: FileHash) -> Result<Vec<u8>, ClientError> {
        let response = self.start_download(signer, &format!("{}?part={hash}", route::RECORD)).await?;
        let address = response.url().origin().ascii_serialization();
        self.read_blob(response).await.map_err(|source| ClientError::Exchange { address, source })
    }
}
