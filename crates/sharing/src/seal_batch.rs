//! Seals (encrypts) the images of `client encrypt`, and resumes after an interruption.
//!
//! Sealing an image twice would give its recipients their views twice. The batch therefore lists each result in a file,
//! its record. When an interrupted command is run again, it reuses the recorded results that are still valid.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, absolute};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use image_cloud_base::config::secrets::SecretDirectory;
use image_cloud_base::time::now;
use image_cloud_client::SealedImageFile;
use image_cloud_client::api::{Cluster, new_request_id};
use image_cloud_client::jobs::{Job, JobSpec};
use image_cloud_client::keystore::{CatalogEntry, KeyStore, OriginalImageHash};
use image_cloud_image::{ImageError, detect_corruption, has_sealed_prefix};
use image_cloud_protocol::id::{ImageId, NodeId, UserId};
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::problem_details::ProblemCode;
use image_cloud_protocol::user::UnixMillis;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::SharingError;
use super::batch::{
    BatchError, BatchInputs, BatchOutputs, BatchRecord, PlannedImage, SavedFile, Turn, canonical, file_name, is_pipe,
    read_original,
};
use super::output_file::{OutputDestination, default_sealed_name};
use super::photos::entry::{Entry, Gave, Route};
use super::photos::plan::{Command, EncryptTerms};
use super::photos::world::Input;
use super::photos::{Detail, Photos, WithheldImage};
use super::seal::{ShareOptions, seal_on_node};

/// One run of `client encrypt`.
pub struct SealBatch<'a> {
    sealer: Sealer<'a>,
    inputs: &'a BatchInputs,
    outputs: &'a BatchOutputs,
    record: BatchRecord<(SavedFile, SealDetails)>,
    /// What the plans allow for the inputs of an owner, by their path and contents.
    terms: Mutex<BTreeMap<(String, OriginalImageHash), PlannedTerms>>,
    /// The images that are withheld from some recipient.
    pub withheld: Mutex<Vec<WithheldImage>>,
    /// The images that were given back, by recipient.
    pub restored: Mutex<BTreeMap<String, BTreeSet<String>>>,
}

#[derive(Clone)]
struct PlannedTerms {
    /// `None` if the image is withheld from all its recipients.
    terms: Option<EncryptTerms>,
    known_blocks: usize,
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
    pub photos: &'a Photos<'a>,
    /// Whether to give back the photos that the owner took away from the recipients.
    pub restores: bool,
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
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SealDetails {
    /// The node that sealed the image, or `None` if it was sealed locally.
    pub node: Option<NodeId>,
    pub duration: Duration,
    pub expires: Option<UnixMillis>,
    /// The recipients from whom the image was withheld.
    #[serde(default)]
    pub withheld_from: Vec<UserId>,
}

impl<'a> SealBatch<'a> {
    pub fn new(sealer: Sealer<'a>, inputs: &'a BatchInputs, outputs: &'a BatchOutputs) -> SealBatch<'a> {
        SealBatch {
            sealer,
            inputs,
            outputs,
            record: BatchRecord::none(),
            terms: Mutex::default(),
            withheld: Mutex::default(),
            restored: Mutex::default(),
        }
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

    /// Plans an owner's files together, because which of them is an edit depends on the others. A pipe or a single file
    /// is planned when it has been read.
    pub async fn plan(&self) -> Result<(), SharingError> {
        let Sealer::Owned(owner) = &self.sealer else { return Ok(()) };
        owner.photos.start_giving()?;
        for user in owner.recipients.keys() {
            owner.photos.add_user(&owner.photos.session.get_user(&user.to_string()).await?);
        }
        let mut inputs = Vec::new();
        for image in self.inputs.images.iter().filter(|image| !self.inputs.is_single() && !is_pipe(&image.path)) {
            // An unreadable file fails when its turn comes.
            if let Ok(original) = read_original(&image.path, self.inputs.limits())
                && !has_sealed_prefix(&original)
            {
                inputs.push(Input::of_file(&image.path, &original));
            }
            // Let the caller notice Ctrl-C.
            tokio::task::yield_now().await;
        }
        self.plan_inputs(owner, inputs).await
    }

    async fn plan_inputs(&self, owner: &OwnerTerms<'_>, mut inputs: Vec<Input>) -> Result<(), SharingError> {
        let photos = owner.photos;
        photos.see(&mut inputs)?;
        if !owner.recipients.is_empty() && !inputs.is_empty() {
            photos.observe(inputs.iter().map(|input| &input.contents), Detail::Revocations).await?;
            photos.start_giving()?;
        }
        let users = Vec::from_iter(owner.recipients.clone());
        let is_named_alone = self.inputs.is_single() && inputs.iter().all(|input| input.place.is_some());
        let plan =
            photos.plan(&Command::Encrypt { users: &users, restores: owner.restores || is_named_alone }, &inputs);
        photos.log(plan.entries)?;
        self.withheld.lock().extend(plan.withheld);
        self.restored.lock().extend(plan.restored);
        for (input, terms) in inputs.into_iter().zip(plan.terms) {
            let planned = PlannedTerms { terms, known_blocks: plan.known_blocks };
            self.terms.lock().insert((input.label, input.contents), planned);
        }
        Ok(())
    }

    async fn terms_of(
        &self,
        path: &Path,
        original: &[u8],
        hash: &OriginalImageHash,
    ) -> Result<PlannedTerms, SharingError> {
        let Sealer::Owned(owner) = &self.sealer else {
            return Ok(PlannedTerms { terms: Some(EncryptTerms::default()), known_blocks: 0 });
        };
        let key = (path.display().to_string(), hash.clone());
        if !self.terms.lock().contains_key(&key) {
            self.plan_inputs(owner, vec![Input::of_file(path, original)]).await?;
        }
        Ok(self.terms.lock()[&key].clone())
    }

    /// Seals one image, and saves it as `name`, or by default as `locked_NAME.png`. Saving waits for `turn`, the
    /// image's place in the input order. Returns `None` if the image is withheld from all its recipients.
    pub async fn seal(
        &self,
        image: &PlannedImage,
        name: Option<&str>,
        turn: Turn,
    ) -> Result<Option<SavedSeal>, BatchError> {
        let name = name.map_or_else(|| default_sealed_name(&image.path), str::to_owned);
        let result = self.seal_or_reuse(&image.path, Path::new(&name), turn).await;
        // Count the image as finished, unless its error leaves it for the next run.
        self.record.count_if_finished(result)
    }

    async fn seal_or_reuse(
        &self,
        input: &Path,
        output_name: &Path,
        turn: Turn,
    ) -> Result<Option<SavedSeal>, BatchError> {
        let original = read_original(input, self.inputs.limits())?;
        if has_sealed_prefix(&original) {
            return Err(BatchError::AlreadySealed { path: input.to_owned() });
        }
        let hash = OriginalImageHash::from_bytes(&original);
        // The key includes the hash, so that an image that was edited since the earlier run is sealed again.
        let record_key = format!("{:?} {hash:?}", canonical(input));
        let damage = detect_corruption(&original);
        let input_bytes = original.len();
        if let Some((sealed, output, details)) = self.read_reusable_result(&record_key).await? {
            self.record_copy(input, &hash, &sealed, &output, &BTreeMap::new())?;
            return Ok(Some(SavedSeal { sealed, output, input_bytes, details, damage }));
        }

        let PlannedTerms { terms: Some(terms), known_blocks } = self.terms_of(input, &original, &hash).await? else {
            return Ok(None);
        };
        let (sealed, details) = self.sealer.seal(input, original, &terms, self.inputs).await?;
        // Save in input order, so that every run picks the same file names.
        turn.wait().await;
        // The records come before the file, so that no crash leaves a file that they do not know.
        let mut file = SavedFile::of(&sealed);
        let mut image = None;
        let output = self.outputs.save_with(output_name, |destination| -> Result<_, BatchError> {
            file.set_destination(destination);
            self.record.append(&record_key, &(file, details.clone()))?;
            image = self.record_copy(input, &hash, &sealed, destination, &terms.users)?;
            Ok(self.outputs.write(destination, &sealed)?)
        });
        if let (Sealer::Owned(owner), Some(image)) = (&self.sealer, image) {
            match &output {
                Ok(output) => _ = self.record_copy(input, &hash, &sealed, output, &BTreeMap::new())?,
                Err(_) => owner.photos.session.identity.retire_catalog_entry(image)?,
            }
            for user in terms.users.keys() {
                owner.photos.yield_to_new_blocks(known_blocks, *user, &[image]).await?;
            }
        }
        Ok(Some(SavedSeal { sealed, output: output?, input_bytes, details, damage }))
    }

    /// Returns the sealed file of an earlier run, unless it has changed, reached its original expiry or lost its key.
    /// An image that its owner has since revoked or closed is reused, because a new one would undo that decision.
    async fn read_reusable_result(
        &self,
        record_key: &str,
    ) -> Result<Option<(Bytes, OutputDestination, SealDetails)>, BatchError> {
        let Some((saved, details)) = self.record.earlier_result(record_key) else { return Ok(None) };
        if let Sealer::Owned(owner) = &self.sealer
            && details.expires.is_some_and(|expires| expires <= owner.photos.now())
        {
            return Ok(None);
        }
        let Some((output, sealed)) = saved.read_if_intact(self.outputs) else { return Ok(None) };
        let file = SealedImageFile::parse(sealed.into(), self.inputs.limits().clone())?;
        if !self.sealer.has_key_of(&file).await? {
            return Ok(None);
        }
        Ok(Some((file.bytes, output, details.clone())))
    }

    /// Adds an owner's image to the catalog, and its recipients' views to the log. Returns its ID.
    fn record_copy(
        &self,
        input: &Path,
        hash: &OriginalImageHash,
        sealed: &Bytes,
        output: &OutputDestination,
        users: &BTreeMap<UserId, u64>,
    ) -> Result<Option<ImageId>, SharingError> {
        let Sealer::Owned(OwnerTerms { photos, .. }) = &self.sealer else { return Ok(None) };
        let file = SealedImageFile::parse(sealed.clone(), self.inputs.limits().clone())?;
        let path = output.file().and_then(|path| absolute(path).ok());
        let entry = file.to_catalog_entry(file_name(input), path);
        photos.record_copy(CatalogEntry { original: Some(hash.clone()), ..entry })?;
        let gave = |(holder, views): (&UserId, &u64)| {
            let gave = Gave::new((file.image, *holder), hash.clone(), Route::Direct, Some(*views));
            Entry::Gave(Gave { is_own: true, ..gave })
        };
        photos.log(users.iter().map(gave).collect())?;
        Ok(Some(file.image))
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
            Sealer::Owned(OwnerTerms { photos, restores: _, options, recipients, lifetime, is_local }) => {
                // `recipients` stands for `to`, and `lifetime` for `expires`. A repeat with `restores` adds what was withheld.
                let ShareOptions { to: _, expires: _, leases_returnable, form } = options;
                let settings = format!("encrypt {recipients:?} {lifetime:?} {is_local} {leases_returnable} {form:?}");
                Ok(Some((&photos.session.identity.directory, settings)))
            }
        }
    }

    /// Whether the cluster still has the key with which `file` was sealed.
    async fn has_key_of(&self, file: &SealedImageFile) -> Result<bool, BatchError> {
        match self {
            Sealer::Owned(owner) => match owner.photos.session.current_rights(file).await {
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
        terms: &EncryptTerms,
        inputs: &BatchInputs,
    ) -> Result<(Bytes, SealDetails), SharingError> {
        let name = file_name(input);
        let id = new_request_id();
        let start = now();
        let owner = match self {
            Sealer::Unowned { cluster, encoding, .. } => {
                let output = cluster.run(Job { id, image: original, name, work: JobSpec::Seal(*encoding) }).await?;
                let duration = now().since(start);
                let details =
                    SealDetails { node: Some(output.node), duration, expires: None, withheld_from: Vec::new() };
                return Ok((output.image, details));
            }
            Sealer::Owned(owner) => owner,
        };
        let session = owner.photos.session;
        let options = ShareOptions {
            to: terms.users.iter().map(|(user, views)| (user.to_string(), *views)).collect(),
            expires: owner.options.expires.into_iter().chain(terms.until).min(),
            ..owner.options.clone()
        };
        let (sealed, node) = if owner.is_local {
            (session.seal_locally((&name, &original), &terms.users, &options, inputs.limits()).await?, None)
        } else {
            let signer = Arc::new(session.signer().clone());
            let output = seal_on_node(&session.cluster, &signer, (&name, original), &options, id).await?;
            (output.image, Some(output.node))
        };
        let withheld_from = owner.recipients.keys().copied().filter(|user| !terms.users.contains_key(user)).collect();
        Ok((sealed, SealDetails { node, duration: now().since(start), expires: options.expires, withheld_from }))
    }
}
