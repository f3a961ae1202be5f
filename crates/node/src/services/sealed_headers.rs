//! Opens and creates the headers of sealed (encrypted) images.
//!
//! A header contains a *wrap*: the image's data key and its *terms* (owner, initial rights and expiry), encrypted with
//! the cluster key. To *open* a header is to decrypt its wrap.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use image_cloud_base::identity::{ClusterKeyPair, HpkeBinding};
use image_cloud_image::{
    DataKey, ImageAccessTerms, ImageError, ImageFileFormat, ImageKeyWrap, ImageNonce, KeyRing, SealedImageHeader,
};
use image_cloud_protocol::id::{ClusterId, ImageId};
use image_cloud_protocol::problem_details::{ProblemCode, ProblemDetails};
use image_cloud_protocol::rights::{UnwrappedAccessTerms, check_rights};
use image_cloud_protocol::sharing_api::{SealedImageHeaderRequest, SealedImageHeaderResponse};
use image_cloud_protocol::units::format::format_size;
use image_cloud_protocol::user::{UnixMillis, resolve_recipient};

use super::ledger::LedgerService;
use super::secrets::KeySync;
use super::signature::AuthenticatedUser;
use crate::jobs::{WorkerContext, random_bytes};

/// The decrypted contents of a header from this cluster.
pub(super) struct DecryptedImageHeader {
    pub image: ImageId,
    pub terms: UnwrappedAccessTerms,
    pub wrap: ImageKeyWrap,
}

/// Clones share the same state.
#[derive(Clone)]
pub(crate) struct HeaderService {
    ledger: LedgerService,
    worker_context: Arc<WorkerContext>,
    key_sync: Arc<KeySync>,
}

impl HeaderService {
    pub fn new(ledger: LedgerService, worker_context: Arc<WorkerContext>, key_sync: Arc<KeySync>) -> HeaderService {
        HeaderService { ledger, worker_context, key_sync }
    }

    /// Parses and decrypts a header. Headers from other clusters are rejected here, before they can create a log entry.
    pub(super) async fn open(&self, header: &[u8]) -> Result<DecryptedImageHeader, ProblemDetails> {
        let cluster = self.ledger.cluster_id()?;
        let to_problem = |error: ImageError| error.problem();
        let parsed = SealedImageHeader::read(header, &self.worker_context.limits).map_err(to_problem)?;
        let has_trailing_bytes = parsed.as_bytes().len() != header.len();
        if has_trailing_bytes {
            return Err(to_problem(ImageError::Tampered { part: "header" }));
        }
        if parsed.public.cluster_id != cluster {
            let detail =
                format!("this image belongs to cluster {}, not to this cluster ({cluster})", parsed.public.cluster_id);
            return Err(ProblemDetails::new(ProblemCode::WrongCluster, detail));
        }

        let mut opened = self.worker_context.keys.open_header(&parsed);
        if let Err(ImageError::WrongKey { file: key_id, .. }) = opened {
            // This node may have missed a rotation of the cluster key.
            self.key_sync.fetch_missing_key(|ring| ring.key(key_id).is_ok()).await?;
            opened = self.worker_context.keys.open_header(&parsed);
        }
        let wrap = opened.map_err(to_problem)?;

        let ImageAccessTerms { owner, rights, expires_at_ms, leases_returnable } = wrap.terms.clone();
        let Some(owner) = owner else {
            let detail = "this image has no owner; hint: run `client decrypt` on a machine that has the cluster key";
            return Err(ProblemDetails::new(ProblemCode::Denied, detail));
        };
        let terms = UnwrappedAccessTerms { owner, rights, expires: expires_at_ms.map(UnixMillis), leases_returnable };
        Ok(DecryptedImageHeader { image: parsed.image_id(), terms, wrap })
    }

    pub(super) async fn open_base64(&self, header: &str) -> Result<DecryptedImageHeader, ProblemDetails> {
        let header = BASE64_STANDARD.decode(header).map_err(|error| {
            ProblemDetails::new(ProblemCode::BadRequest, format!("the image header is not valid base64: {error}"))
        })?;
        self.open(&header).await
    }

    /// Creates the header for an image that the client seals locally. If the client has encrypted `request.data_key`
    /// for a cluster key that this node lacks, it first fetches that key from a peer.
    ///
    /// # Errors
    /// Fails if the rights, name, media type or size are invalid, or `data_key` cannot be decrypted.
    pub(crate) async fn create(
        &self,
        signer: AuthenticatedUser,
        request: SealedImageHeaderRequest,
    ) -> Result<SealedImageHeaderResponse, ProblemDetails> {
        // A missing cluster key causes `BadRequest`. After any other result, fetching a key would not help.
        let first_attempt = self.create_with_known_keys(signer, request.clone());
        let may_lack_key = first_attempt.as_ref().is_err_and(|problem| problem.code == ProblemCode::BadRequest);
        if !may_lack_key {
            return first_attempt;
        }
        let Ok(sealed_key) = BASE64_STANDARD.decode(&request.data_key) else { return first_attempt };
        let cluster = self.ledger.cluster_id()?;
        let can_open_data_key = |ring: &KeyRing| open_data_key(ring, cluster, signer, &sealed_key).is_some();
        self.key_sync.fetch_missing_key(can_open_data_key).await?;
        self.create_with_known_keys(signer, request)
    }

    fn create_with_known_keys(
        &self,
        signer: AuthenticatedUser,
        header_request: SealedImageHeaderRequest,
    ) -> Result<SealedImageHeaderResponse, ProblemDetails> {
        self.validate_header_request(&header_request)?;
        let SealedImageHeaderRequest {
            payload_bytes,
            media_type,
            name,
            rights,
            expires,
            leases_returnable,
            data_key: sealed_key_base64,
        } = header_request;

        let cluster = self.ledger.cluster_id()?;
        let sealed_key =
            BASE64_STANDARD.decode(sealed_key_base64).map_err(|error| bad_request(format!("data_key: {error}")))?;
        let ring = self.worker_context.keys.ring();
        let data_key = open_data_key(&ring, cluster, signer, &sealed_key).ok_or_else(|| {
            bad_request("cannot decrypt data_key; hint: encrypt it with the cluster's current public key".into())
        })?;

        let expires_at_ms = expires.map(|timestamp| timestamp.0);
        let terms = ImageAccessTerms { owner: Some(signer.user), rights, expires_at_ms, leases_returnable };
        let wrap = ImageKeyWrap { data_key: DataKey(data_key), terms, media_type, name };
        let nonce = ImageNonce(random_bytes()?);
        let header = SealedImageHeader::create(
            &wrap,
            ring.current(),
            cluster,
            nonce,
            payload_bytes,
            &self.worker_context.limits,
        )
        .map_err(|error| error.problem())?;
        Ok(SealedImageHeaderResponse { header: BASE64_STANDARD.encode(header.as_bytes()) })
    }

    fn validate_header_request(&self, request: &SealedImageHeaderRequest) -> Result<(), ProblemDetails> {
        check_rights(&request.rights).map_err(|error| bad_request(error.to_string()))?;
        if ImageFileFormat::from_media_type(&request.media_type).is_none() {
            let supported = ImageFileFormat::ALL.map(ImageFileFormat::media_type).join(", ");
            return Err(bad_request(format!("media_type must be one of {supported}")));
        }
        if request.name.chars().any(|c| c.is_control() || matches!(c, '/' | '\\')) {
            return Err(bad_request(
                "name must be a file name without path separators or control characters".to_owned(),
            ));
        }
        let limit = self.worker_context.limits.original_bytes;
        if request.payload_bytes > limit {
            let detail = format!(
                "the image size of {} exceeds the limit of {}",
                format_size(request.payload_bytes),
                format_size(limit)
            );
            return Err(ProblemDetails::new(ProblemCode::TooLarge, detail));
        }
        // Every user who is given views must be a valid recipient.
        for user in request.rights.keys() {
            resolve_recipient(&user.to_string(), self.ledger.user(*user))
                .map_err(|detail| ProblemDetails::new(ProblemCode::NotFound, detail))?;
        }
        Ok(())
    }
}

fn bad_request(detail: String) -> ProblemDetails {
    ProblemDetails::new(ProblemCode::BadRequest, detail)
}

/// Decrypts a client's data key. Tries all keys, because the client may have encrypted it just before a rotation.
fn open_data_key(ring: &KeyRing, cluster: ClusterId, signer: AuthenticatedUser, sealed: &[u8]) -> Option<[u8; 32]> {
    let purpose = HpkeBinding::LocalSeal { cluster, user: signer.user, id: signer.id };
    let data_key = ring.keys().find_map(|key| ClusterKeyPair::new(key.secret_bytes()).open(sealed, &purpose))?;
    data_key.try_into().ok()
}
