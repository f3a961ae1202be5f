//! `client encrypt`: encrypts ("seals") images.
//!
//! With `--owner`, an image has an owner and recipients with view quotas. Without it, the image is "unowned", and is
//! encrypted with the cluster key only.

use std::path::Path;
use std::time::Duration;

use image_cloud_client::Cluster;
use image_cloud_protocol::id::UserId;
use image_cloud_protocol::units::format::list_names;
use image_cloud_protocol::units::parse::parse_duration;
use image_cloud_sharing::batch::{BatchError, BatchOutputs, PlannedImage};
use image_cloud_sharing::photos::{Photos, WithheldImage};
use image_cloud_sharing::seal_batch::{OwnerTerms, SavedSeal, SealBatch, Sealer};
use image_cloud_sharing::{ShareOptions, ShareWarning, UserSession, time_after};
use serde_json::{Value, json};

use crate::support::cluster_selection::ClusterConnectionArguments;
use crate::support::exit_codes::{CommandError, all_withheld_error, insert_before_hints};
use crate::support::image_arguments::InputImagesArgument;
use crate::support::image_batch::{ImageBatch, Planner, notify_resuming};
use crate::support::image_hints::encrypted_image_hints;
use crate::support::image_job::{ImageEncodingArgument, ImageOutputArguments, WrittenImage, image_id};
use crate::support::recipients::{RecipientQuotas, merge_recipients, parse_recipients};
use crate::support::report::{Report, Reporter, notify, warn};
use crate::support::user_identity::KeyUnlockArguments;
use crate::support::withheld::{RestoreArgument, expires_flag, input_argument, quote, recipient_flag, report_withheld};

const DEFAULT_OUTPUT: &str = "encrypted_lsb_image.png";
/// The verb in the summary that is printed after several images.
const SUMMARY_VERB: &str = "encrypted";
/// The directory that the error's hint suggests if `-o` names one file for several images.
const DIRECTORY_IN_HINT: &str = "locked/";

#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  client encrypt --input cat.jpg --owner alice --to bob=3,carol=1
                                  3 views for bob, 1 for carol, any for alice
  client encrypt --input cat.jpg --owner alice --to bob=3 --expires 7d --local
                                  Encrypt without uploading the image
  client encrypt --input cat.jpg  Encrypt with the cluster key only
  client encrypt *.jpg --owner alice --to bob=3 -o locked/
                                  Write each image to locked/locked_NAME.png
  client encrypt --input - -o - < cat.jpg > locked.png

Supported formats: PNG, JPEG, WebP, HEIC, AVIF, GIF, TIFF, BMP, JPEG XL and most camera raw formats. Without -o, the \
output is encrypted_lsb_image.png for one image and locked_NAME.png for several. A number is appended if the file \
exists. --input is optional: `client encrypt cat.jpg` also works.")]
pub struct EncryptArguments {
    #[command(flatten)]
    pub images: InputImagesArgument,
    /// Owner of the image, who has unlimited views and controls access
    #[arg(long, visible_alias = "user", value_name = "NAME")]
    pub owner: Option<String>,
    /// Recipients (name or ID) and their view quotas, e.g. bob=3,carol=1 [default: owner only]
    #[arg(long, value_name = "USER=VIEWS,…", requires = "owner", value_parser = parse_recipients)]
    pub to: Vec<RecipientQuotas>,
    /// Lifetime of the permissions, e.g. 7d. On expiry, access is permanently restricted to the owner and the image's
    /// history is deleted
    #[arg(long, value_name = "TIME", requires = "owner", value_parser = parse_duration)]
    pub expires: Option<Duration>,
    /// Let recipients return unused leased views (change this later with `client returns`)
    #[arg(long, requires = "owner")]
    pub leases_returnable: bool,
    /// Encrypt on this machine. Without this flag, a node receives the unencrypted image
    #[arg(long, requires = "owner")]
    pub local: bool,
    #[command(flatten)]
    pub restore: RestoreArgument,
    #[command(flatten)]
    pub output: ImageOutputArguments,
    /// Encoding of the encrypted image
    #[arg(long = "form", value_name = "FORM", value_enum, default_value_t)]
    pub encoding: ImageEncodingArgument,
    #[command(flatten)]
    pub keys: KeyUnlockArguments,
}

pub async fn run(
    arguments: EncryptArguments,
    target: &ClusterConnectionArguments,
    reporter: Reporter,
) -> Result<(), CommandError> {
    let scan = arguments.images.paths().scan_originals(target);
    let batch = Planner::new(SUMMARY_VERB, target).with_reporter(reporter).plan(scan)?;
    let outputs = arguments.output.resolve(&batch.inputs, DIRECTORY_IN_HINT)?;
    let command = EncryptCommand { arguments, target: target.clone(), batch, outputs, reporter };
    match &command.arguments.owner {
        Some(owner) => {
            let session = command.arguments.keys.open(Some(owner), target).await?;
            command.encrypt_for_owner(&session).await
        }
        None => command.encrypt_unowned(&target.open()?).await,
    }
}

struct EncryptCommand {
    arguments: EncryptArguments,
    target: ClusterConnectionArguments,
    batch: ImageBatch,
    outputs: BatchOutputs,
    reporter: Reporter,
}

impl EncryptCommand {
    async fn encrypt_unowned(&self, cluster: &Cluster) -> Result<(), CommandError> {
        cluster.wait_for_any_node().await?;
        // The key store is optional here: it only holds the record from which an interrupted batch resumes.
        let store = if self.batch.inputs.is_single() { None } else { self.arguments.keys.store().ok() };
        let sealer = Sealer::Unowned { cluster, encoding: self.arguments.encoding.into(), store };
        let add_no_fields = |report: Report, _: &SavedSeal| report;
        self.encrypt(sealer, cluster, add_no_fields).await
    }

    async fn encrypt_for_owner(&self, session: &UserSession) -> Result<(), CommandError> {
        let EncryptArguments { leases_returnable, local, encoding, .. } = self.arguments;
        let quotas_by_name = merge_recipients(&self.arguments.to)?;
        let quotas_by_user_id = session.resolve_recipients(&quotas_by_name).await?;
        let warnings = warn_about_recipients(session, &quotas_by_name).await;
        let mut quotas_json: Vec<(UserId, Value)> = Vec::new();
        for (user, views) in &quotas_by_name {
            quotas_json.push((session.resolve_user(user).await?, json!({ "user": user, "views": views })));
        }

        let add_permission_fields = |report: Report, saved: &SavedSeal| {
            let given = quotas_json.iter().filter(|(user, _)| !saved.details.withheld_from.contains(user));
            report
                .field("owner", session.identity.name())
                .field("recipients", Vec::from_iter(given.map(|(_, quota)| quota)))
                .field("expires_unix_ms", saved.details.expires)
                .printed_warnings(warnings.clone())
        };
        let lifetime: Option<Duration> = self.arguments.expires;
        let photos = Photos::open(session, self.batch.inputs.limits()).await?;
        let expires_at = lifetime.map(|lifetime| time_after(photos.now(), lifetime));
        let options =
            ShareOptions { to: quotas_by_name, expires: expires_at, leases_returnable, form: encoding.into() };
        let terms = OwnerTerms {
            photos: &photos,
            restores: self.arguments.restore.restore,
            options,
            recipients: quotas_by_user_id,
            lifetime,
            is_local: local,
        };
        let result = self.encrypt(Sealer::Owned(terms), &session.cluster, add_permission_fields).await;
        photos.finish_giving().await;
        for warning in photos.take_warnings() {
            warn(warning);
        }
        result
    }

    /// Encrypts all images and prints a report for each. `extend_report` can add fields to that report.
    async fn encrypt(
        &self,
        sealer: Sealer<'_>,
        cluster: &Cluster,
        extend_report: impl Fn(Report, &SavedSeal) -> Report,
    ) -> Result<(), CommandError> {
        let inputs = &self.batch.inputs;
        let mut resumable_batch = SealBatch::new(sealer, inputs, &self.outputs);
        // The record saves the progress of the batch, so that repeating an interrupted command resumes it.
        match resumable_batch.open_record().await {
            Ok(is_resumed) => {
                if is_resumed {
                    notify_resuming();
                }
            }
            Err(error) => warn(format!("this command cannot resume if it is interrupted: {error}")),
        }
        resumable_batch.plan().await?;
        let has_default_output = inputs.is_single() && self.arguments.output.output.is_none();
        let fixed_output_name = has_default_output.then_some(DEFAULT_OUTPUT);
        let encrypt_one = async |image: &PlannedImage, turn| {
            // Images are encrypted concurrently. Each waits for its `turn`, so that they are saved in input order.
            let saved = match resumable_batch.seal(image, fixed_output_name, turn).await {
                Err(error @ BatchError::AlreadySealed { .. }) => {
                    let hints = encrypted_image_hints(&image.path, self.target.local_cluster_key());
                    return Err(CommandError::from(error).with_hints(&hints));
                }
                result => result?,
            };
            let Some(saved) = saved else { return Ok(None) };
            let mut report = self.build_report(&image.path, &saved);
            // An encrypted image is not rejected if other software has saved it again.
            let was_sealed = image.id.is_some();
            if was_sealed {
                let hints = encrypted_image_hints(&image.path, self.target.local_cluster_key());
                report = report.warnings([format!("{} was already encrypted{hints}", image.path.display())]);
            }
            Ok(Some(extend_report(report, &saved)))
        };
        let transfer_client = if self.arguments.local { None } else { Some(cluster) };
        let mut has_results = false;
        let show = |_: &PlannedImage, report: Report| {
            has_results = true;
            self.reporter.print(&report)
        };
        self.batch.run(transfer_client, encrypt_one, show).await;
        for (recipient, images) in resumable_batch.restored.lock().iter() {
            let images = list_names(&Vec::from_iter(images.iter().cloned()));
            notify(format!("note: this gives {recipient} access to {images} again, which you had taken away"));
        }
        let withheld = resumable_batch.withheld.lock();
        let owner = self.arguments.owner.as_deref();
        self.batch.runner.print(|| report_withheld(&withheld, &|image| self.undo_command(image), self.reporter, owner));
        self.batch.runner.finish()?;
        if has_results || withheld.is_empty() { Ok(()) } else { Err(all_withheld_error()) }
    }

    fn undo_command(&self, image: &WithheldImage) -> String {
        let EncryptArguments { owner, expires, local, leases_returnable, .. } = &self.arguments;
        let owner = quote(owner.as_deref().unwrap_or_default());
        let local = if *local { " --local" } else { "" };
        let returnable = if *leases_returnable { " --leases-returnable" } else { "" };
        format!(
            "client encrypt {} --user {owner}{}{}{local}{returnable} --restore",
            input_argument(image),
            recipient_flag(image),
            expires_flag(*expires)
        )
    }

    fn build_report(&self, input: &Path, saved: &SavedSeal) -> Report {
        let written = WrittenImage {
            input,
            input_bytes: saved.input_bytes,
            output: &saved.output,
            output_bytes: saved.sealed.len(),
            node: saved.details.node,
            duration: saved.details.duration,
        };
        let mut warnings = Vec::new();
        if let Some(damage) = &saved.damage {
            warnings.push(insert_before_hints(&damage.to_string(), "; the image was encrypted as is"));
        }
        let image = image_id(&saved.sealed, self.batch.inputs.limits());
        written.report("encrypted").field("image", image).warnings(warnings)
    }
}

/// Prints the warnings once, and returns them for each image's JSON.
async fn warn_about_recipients(session: &UserSession, quotas_by_name: &[(String, u64)]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, _) in quotas_by_name {
        if let Ok(user) = session.get_user(name).await
            && let Some(warning) = ShareWarning::for_recipient(&user)
        {
            warn(&warning);
            warnings.push(warning.to_string());
        }
    }
    warnings
}
