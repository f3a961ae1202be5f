//! Seals (encrypts) the images of `client encrypt`, and resumes after an interruption.
//!
//! Sealing an image twice would give its recipients their views twice. The batch therefore lists each result in a file,
//! its record. When an interrupted command is run again, it reuses the recorded results that are still valid.

use std::collections::BTreeMap;
use std::path::{Path, absolute};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::config::secrets::SecretDirectory;
use image_cloud_base::id::{NodeId, UserId};
use image_cloud_base::protocol::job::SealedImageEncoding;
use image_cloud_base::protocol::problem_details::ProblemCode;
use image_cloud_base::protocol::user::UnixMillis;
use image_cloud_base::time::{now, unix_millis};
use image_cloud_image::{ImageError, detect_corruption, has_sealed_prefix};
use serde::{Deserialize, Serialize};

use super::batch::{
    BatchError, BatchInputs, BatchOutputs, BatchRecord, PlannedImage, SavedFile, Turn, canonical, file_name,
    read_original,
};
use super::output_file::{OutputDestination, default_sealed_name};
use super::seal::{ShareOptions, seal_on_node};
use super::{SealedImageFile, SharingError, UserSession};
use crate::api::{Cluster, new_request_id};
use crate::jobs::{Job, JobSpec};
use crate::keystore::{CatalogEntry, KeyStore, OriginalImageHash};

/// One run of `client encrypt`.
pub struct SealBatch<'a> {
    sealer: Sealer<'a>,
    inputs: &'a BatchInputs,
    outputs: &'a BatchOutputs,
    record: BatchRecord<(SavedFile, SealDetails)>,
}

/// Whether the sealed images have an owner, and the settings for each case.
pub enum Sealer<'a> {
    /// Only the cluster key opens the images. `store` holds the batch's record.
    Unowned {
        cluster: &'a Cluster,
        encoding: SealedImageEncoding,
        store: Option<KeyStore>,
    },
    Owned(OwnerTerms<'a>),
}

/// The owner of the images, and the access that they grant.
pub struct OwnerTerms<'a> {
    pub session: &'a UserSession,
    pub options: ShareOptions,
    /// The views of each recipient: `options.to`, with the names resolved to user IDs.
    pub recipients: BTreeMap<UserId, u64>,
    /// The lifetime from which `options.expires` was computed. A rerun finds its record by its settings. It computes a
    /// later expiry time, so the lifetime is compared instead.
    pub lifetime: Option<Duration>,
    /// Whether to seal on this machine, so that no node receives the plaintext.
    pub is_local: bool,
}

/// An image that has been sealed and saved.
pub struct SavedSeal {
    pub sealed: Bytes,
    pub output: OutputDestination,
    pub input_bytes: usize,
    pub details: SealDetails,
    /// What is wrong with the original. It was sealed as is.
    pub damage: Option<ImageError>,
    /// Why the image is not in its owner's catalog.
    pub catalog_error: Option<SharingError>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SealDetails {
    /// The node that sealed the image, or `None` if it was sealed locally.
    pub node: Option<NodeId>,
    pub duration: Duration,
    pub expires: Option<UnixMillis>,
}

impl<'a> SealBatch<'a> {
    pub fn new(sealer: Sealer<'a>, inputs: &'a BatchInputs, outputs: &'a BatchOutputs) -> SealBatch<'a> {
        SealBatch { sealer, inputs, outputs, record: BatchRecord::none() }
    }

    /// Opens the batch's record, and returns whether it resumes an earlier run. After an error, the batch still works,
    /// but cannot be resumed.
    pub async fn open_record(&mut self) -> Result<bool, SharingError> {
        let Some((key_directory, settings)) = self.sealer.record_location().await? else { return Ok(false) };
        self.record = BatchRecord::open(key_directory, &settings, self.inputs, Some(self.outputs))?;
        // Keep this run from overwriting the results of the earlier one.
        for (file, _) in self.record.earlier_results() {
            file.protect_from_overwrite(self.outputs);
        }
        Ok(self.record.is_resumed())
    }

    /// Seals one image, and saves it as `name`, or by default as `locked_NAME.png`. Saving waits for `turn`, the
    /// image's place in the input order.
    pub async fn seal(&self, image: &PlannedImage, name: Option<&str>, turn: Turn) -> Result<SavedSeal, BatchError> {
        let name = name.map_or_else(|| default_sealed_name(&image.path), str::to_owned);
        let result = self.seal_or_reuse(&image.path, Path::new(&name), turn).await;
        // Count the image as finished, unless its error leaves it for the next run.
        self.record.count_if_finished(result)
    }

    async fn seal_or_reuse(&self, input: &Path, output_name: &Path, turn: Turn) -> Result<SavedSeal, BatchError> {
        let original = read_original(input, self.inputs.limits())?;
        if has_sealed_prefix(&original) {
            return Err(BatchError::AlreadySealed { path: input.to_owned() });
        }
        let hash = OriginalImageHash::from_bytes(&original);
        // The key includes the hash, so that an image that was edited since the earlier run is sealed again.
        let record_key = format!("{:?} {hash:?}", canonical(input));
        let (sealed, output, details) = match self.read_reusable_result(&record_key).await? {
            Some(earlier) => earlier,
            None => {
                let (sealed, details) = self.sealer.seal(input, original.clone(), self.inputs).await?;
                // Save in input order, so that every run picks the same file names.
                turn.wait().await;
                let output = self.save(&record_key, output_name, &sealed, details)?;
                (sealed, output, details)
            }
        };
        let catalog_error = self.add_to_catalog(input, hash, &sealed, &output).err();
        let damage = detect_corruption(&original);
        Ok(SavedSeal { sealed, output, input_bytes: original.len(), details, damage, catalog_error })
    }

    /// Returns the sealed file of an earlier run, unless it has changed, reached its original expiry or lost its key.
    /// An image that its owner has since revoked or closed is reused, because a new one would undo that decision.
    async fn read_reusable_result(
        &self,
        record_key: &str,
    ) -> Result<Option<(Bytes, OutputDestination, SealDetails)>, BatchError> {
        let Some((saved, details)) = self.record.earlier_result(record_key) else { return Ok(None) };
        if details.expires.is_some_and(|expires| expires.0 <= unix_millis()) {
            return Ok(None);
        }
        let Some((output, sealed)) = saved.read_if_intact(self.outputs) else { return Ok(None) };
        let file = SealedImageFile::parse(sealed.into(), self.inputs.limits().clone())?;
        if !self.sealer.has_key_of(&file).await? {
            return Ok(None);
        }
        Ok(Some((file.bytes, output, *details)))
    }

    /// Adds the result to the record, and then writes the sealed file. In this order, no crash leaves an unrecorded
    /// file.
    fn save(
        &self,
        record_key: &str,
        output_name: &Path,
        sealed: &[u8],
        details: SealDetails,
    ) -> Result<OutputDestination, BatchError> {
        let mut file = SavedFile::of(sealed);
        self.outputs.save_with(output_name, |destination| {
            file.set_destination(destination);
            self.record.append(record_key, &(file, details))?;
            Ok(self.outputs.write(destination, sealed)?)
        })
    }

    /// Adds the image to the owner's local catalog, where other commands look it up by its ID or its original.
    fn add_to_catalog(
        &self,
        input: &Path,
        original_hash: OriginalImageHash,
        sealed: &Bytes,
        output: &OutputDestination,
    ) -> Result<(), SharingError> {
        let Sealer::Owned(owner) = &self.sealer else { return Ok(()) };
        let file = SealedImageFile::parse(sealed.clone(), self.inputs.limits().clone())?;
        let path = output.file().and_then(|path| absolute(path).ok());
        let entry = CatalogEntry { original: Some(original_hash), ..file.to_catalog_entry(file_name(input), path) };
        Ok(owner.session.identity.save_catalog_entry(&entry)?)
    }
}

impl Sealer<'_> {
    /// Returns the key directory that holds the batch's record, and the fingerprint of the settings.
    async fn record_location(&self) -> Result<Option<(&SecretDirectory, String)>, SharingError> {
        match self {
            Sealer::Unowned { cluster, encoding, store } => {
                let Some(store) = store else { return Ok(None) };
                let cluster_id = cluster.identity().await?.cluster_id;
                Ok(Some((store.directory(), format!("encrypt {cluster_id} {encoding:?}"))))
            }
            Sealer::Owned(OwnerTerms { session, options, recipients, lifetime, is_local }) => {
                // `recipients` stands for `to`, and `lifetime` for `expires`.
                let ShareOptions { to: _, expires: _, leases_returnable, form } = options;
                let settings = format!("encrypt {recipients:?} {lifetime:?} {is_local} {leases_returnable} {form:?}");
                Ok(Some((&session.identity.directory, settings)))
            }
        }
    }

    /// Whether the cluster still has the key with which `file` was sealed.
    async fn has_key_of(&self, file: &SealedImageFile) -> Result<bool, BatchError> {
        match self {
            Sealer::Owned(owner) => match owner.session.current_rights(file).await {
                Ok(_) => Ok(true),
                Err(error) if error.member_problem_code() == Some(ProblemCode::WrongCluster) => Ok(false),
                // The image may still open, and sealing it again would then give its views twice.
                Err(error) => Err(error.into()),
            },
            Sealer::Unowned { cluster, .. } => {
                // Any older key may have been retired. The image has no views, so sealing it again is harmless.
                let current_key = cluster.identity().await?.key_id;
                Ok(file.header.public.key_id.to_string() == current_key)
            }
        }
    }

    async fn seal(
        &self,
        input: &Path,
        original: Bytes,
        inputs: &BatchInputs,
    ) -> Result<(Bytes, SealDetails), SharingError> {
        let name = file_name(input);
        let id = new_request_id();
        let start = now();
        let (sealed, node) = match self {
            Sealer::Unowned { cluster, encoding, .. } => {
                let job_output = cluster.run(Job { id, image: original, name, work: JobSpec::Seal(*encoding) }).await?;
                (job_output.image, Some(job_output.node))
            }
            Sealer::Owned(OwnerTerms { session, options, recipients, is_local: true, .. }) => {
                let sealed = session.seal_locally((&name, &original), recipients, options, inputs.limits()).await?;
                (sealed, None)
            }
            Sealer::Owned(OwnerTerms { session, options, is_local: false, .. }) => {
                let signer = Arc::new(session.signer().clone());
                let job_output = seal_on_node(&session.cluster, &signer, (&name, original), options, id).await?;
                (job_output.image, Some(job_output.node))
            }
        };
        let expires = match self {
            Sealer::Unowned { .. } => None,
            Sealer::Owned(owner) => owner.options.expires,
        };
        Ok((sealed, SealDetails { node, duration: now().since(start), expires }))
    }
}
