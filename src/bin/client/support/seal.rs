//! Recipients and output files of commands that take several images, and the sealing step of `client encrypt`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use bytes::Bytes;
use image_cloud_base::id::UserId;
use image_cloud_base::protocol::sharing_api::parse_rights;
use image_cloud_base::time::now;
use image_cloud_client::api::new_request_id;
use image_cloud_client::keystore::{CatalogEntry, OriginalImageHash};
use image_cloud_client::sharing::output_file::{
    OutputDestination, OverwritePolicy, ensure_output_directory, numbered_path,
};
use image_cloud_client::sharing::{self, ShareOptions, ShareWarning, UserSession};
use image_cloud_client::{Cluster, SealedImageFile, UserRequestSigner};
use image_cloud_image::ImageSizeLimits;
use serde_json::{Value, json};

use crate::support::batch::transfer_each;
use crate::support::exit_codes::{CliExitCode, CommandError, insert_before_hints};
use crate::support::image_job::{
    ImageOutputArguments, WrittenOutputImage, file_name, reject_format_as_file_name, single_output_error, write_result,
};
use crate::support::report::{Report, Reporter, warn};

/// The recipients of an image, each with a view quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecipientQuotas(Vec<(String, u64)>);

pub fn parse_recipients(text: &str) -> Result<RecipientQuotas, String> {
    parse_rights(text).map(RecipientQuotas)
}

/// Merges the lists from all `--to` flags.
pub fn merge_recipients(lists: &[RecipientQuotas]) -> Result<Vec<(String, u64)>, CommandError> {
    if lists.is_empty() {
        return Ok(Vec::new());
    }
    let recipients = lists.iter().flat_map(|RecipientQuotas(list)| list).map(|(user, views)| format!("{user}={views}"));
    parse_rights(&recipients.collect::<Vec<_>>().join(","))
        .map_err(|error| CommandError::new(CliExitCode::Usage, error))
}

/// Pairs each input with its destination. `default_path` returns the path for an input without `--output`, and its file
/// name is also used in an output directory.
pub fn resolve_outputs(
    inputs: &[PathBuf],
    output: &ImageOutputArguments,
    default_path: impl Fn(&Path) -> PathBuf,
) -> Result<Vec<(PathBuf, OutputDestination)>, CommandError> {
    let existing = OverwritePolicy::from(output.force);
    let directory = match &output.output {
        None => None,
        Some(path) => {
            reject_format_as_file_name(path)?;
            match inputs {
                _ if ensure_output_directory(path)? => Some(path),
                [input] => return Ok(vec![(input.clone(), OutputDestination::check_binary(path, existing)?)]),
                _ => return Err(single_output_error(path, inputs.len(), "locked/")),
            }
        }
    };
    // Inputs from different directories may share a name, so duplicates get a numeric suffix. Many file systems
    // ignore case.
    let mut used_names = BTreeSet::new();
    let resolve = |input: &PathBuf| {
        let default = default_path(input);
        let name = directory.map_or_else(|| default.clone(), |path| path.join(default.file_name().unwrap_or_default()));
        let unique_name = (1..)
            .map(|number| numbered_path(&name, number))
            .find(|name| used_names.insert(name.to_string_lossy().to_lowercase()));
        (input.clone(), OutputDestination::for_default_name(unique_name.unwrap_or(name), existing))
    };
    Ok(inputs.iter().map(resolve).collect())
}

/// Reads each image and passes it to `work`, then prints the report that it returns.
pub async fn for_each_image(
    targets: &[(PathBuf, OutputDestination)],
    read: impl Fn(&Path) -> Result<Bytes, CommandError>,
    cluster: &Cluster,
    reporter: Reporter,
    work: impl AsyncFn(&Path, Bytes, &OutputDestination) -> Result<Report, CommandError>,
) -> Result<(), CommandError> {
    let process = async |(input, sink): &(PathBuf, OutputDestination)| {
        let contents = read(input)?;
        // Warn if the image is corrupt: the user may have a better copy.
        let warning = image_cloud_image::detect_corruption(&contents)
            .map(|damage| insert_before_hints(&damage.to_string(), "; the image was encrypted as is"));
        Ok::<_, CommandError>(work(input, contents, sink).await?.warnings(warning))
    };
    transfer_each(targets, "encrypted", reporter, cluster, async |target| {
        process(target).await.map_err(|error| if targets.len() == 1 { error } else { error.with_path(&target.0) })
    })
    .await
}

/// Where an image is sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EncryptionLocation {
    /// On this machine. No node receives the plaintext.
    Local,
    /// As a cluster job. A node receives the plaintext.
    Cluster,
}

/// Seals images on behalf of their owner for a fixed set of recipients.
pub struct OwnerImageSealer {
    pub session: Arc<UserSession>,
    options: ShareOptions,
    /// View quota per recipient: `options.to` keyed by user ID.
    recipients: BTreeMap<UserId, u64>,
    signer: Arc<UserRequestSigner>,
    encryption: EncryptionLocation,
    limits: ImageSizeLimits,
    /// Warnings about the recipients. They are printed once, before any image is sealed.
    warnings: Vec<String>,
}

impl OwnerImageSealer {
    pub async fn new(
        session: Arc<UserSession>,
        options: ShareOptions,
        encryption: EncryptionLocation,
        limits: ImageSizeLimits,
    ) -> Result<OwnerImageSealer, CommandError> {
        let recipients = session.resolve_recipients(&options.to).await?;
        let mut warnings = Vec::new();
        for (name, _) in &options.to {
            let user = session.get_user(name).await.ok();
            warnings.extend(user.as_ref().and_then(ShareWarning::for_recipient).map(|warning| warning.to_string()));
        }
        warnings.iter().for_each(warn);
        let signer = Arc::new(session.signer().clone());
        Ok(OwnerImageSealer { session, options, recipients, signer, encryption, limits, warnings })
    }

    /// Adds the owner, the recipients and the warnings about them to an image's report.
    pub fn add_permissions(&self, report: Report) -> Report {
        let recipients: Vec<Value> =
            self.options.to.iter().map(|(user, views)| json!({ "user": user, "views": views })).collect();
        report
            .field("owner", self.session.identity.name())
            .field("recipients", recipients)
            .field("expires_unix_ms", self.options.expires)
            .printed_warnings(self.warnings.iter().cloned())
    }

    /// Seals an image and writes the sealed file.
    pub async fn seal(
        &self,
        input: &Path,
        original: Bytes,
        sink: &OutputDestination,
    ) -> Result<WrittenOutputImage, CommandError> {
        let OwnerImageSealer { session, options, recipients, signer, encryption, limits, .. } = self;
        let (name, input_bytes, start) = (file_name(input), original.len(), now());
        let (image, node) = match encryption {
            EncryptionLocation::Local => {
                (session.seal_locally((&name, &original), recipients, options, limits).await?, None)
            }
            EncryptionLocation::Cluster => {
                let id = new_request_id();
                let output = sharing::seal_on_node(&session.cluster, signer, (&name, original), options, id).await?;
                (output.image, Some(output.node))
            }
        };
        write_result("encrypted", (input, input_bytes), image, node, now().since(start), sink)
    }

    /// Adds the sealed image to the local catalog so that commands can find it by ID.
    pub fn add_to_catalog(
        &self,
        input: &Path,
        original: &[u8],
        sealed: &WrittenOutputImage,
    ) -> Result<SealedImageFile, CommandError> {
        let file = SealedImageFile::parse(sealed.image.clone(), self.limits.clone())?;
        let path = sealed.output.file().and_then(|path| absolute(path).ok());
        let original = Some(OriginalImageHash::from_bytes(original));
        self.session
            .identity
            .save_catalog_entry(&CatalogEntry { original, ..file.to_catalog_entry(file_name(input), path) })?;
        Ok(file)
    }
}
