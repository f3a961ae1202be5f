//! The `--op share` workload: owners seal (encrypt) images for a few recipients with small view quotas, and the
//! recipients race for those views while nodes fail. The cluster grants a view by releasing the image's key.
//!
//! Every client is a user. A recipient keeps several requests in flight, as if from several devices, and requests more
//! views than its quota allows, so a denial can be the correct response. [`plan`] assigns quotas to users, and
//! [`reconcile`] verifies the result.

pub mod plan;
pub mod reconcile;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::StreamExt;
use image_cloud_base::id::{NodeId, RequestId, UserId};
use image_cloud_base::identity::ViewKey;
use image_cloud_base::protocol::job::SealedImageEncoding;
use image_cloud_base::protocol::sharing_api::RegisterUserRequest;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::{MonotonicTime, now};
use image_cloud_client::api::new_request_id;
use image_cloud_client::sharing::{self, ImageViewOutcome, ShareOptions};
use image_cloud_client::{Cluster, JobAttempt, JobPlacementSource, JobSpec, SealedImageFile, UserRequestSigner};
use image_cloud_image::{DataKey, ImageSizeLimits};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::load::input_images::InputImage;
use crate::load::request_plan::PlannedRequest;
use crate::load::request_record::{FailedRequestError, LoadRequestKind};
use crate::load::verification_workers::compare_bytes;
use plan::{ShareWorkloadPlan, ViewTargetSelector};
use reconcile::{ImageViewAccounting, ViewOutcomes, ViewReconciliationTotals};

/// Number of concurrent requests per client.
pub const REQUESTS_IN_FLIGHT_PER_CLIENT: u32 = 4;
/// Concurrency limit for setup and verification calls.
const MAX_CONCURRENT_CALLS: usize = 16;
const INVITATION_TTL_MS: u64 = 60_000;
/// How long a recipient waits for another client to seal the first image.
const FIRST_IMAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request with an unknown outcome is retried after the run.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between those retries.
const RESOLVE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// State shared by all clients in an `--op share` run.
pub struct ShareWorkload {
    plan: ShareWorkloadPlan,
    cluster: Cluster,
    /// One user per client.
    users: Vec<Arc<UserRequestSigner>>,
    originals: Vec<InputImage>,
    state: Mutex<ShareWorkloadState>,
    /// Number of images sealed so far. Recipients with no image to open wait for it to change.
    sealed_count: watch::Sender<usize>,
}

struct ShareWorkloadState {
    selector: ViewTargetSelector,
    /// Sealed images by index.
    images: BTreeMap<u32, Arc<SharedImage>>,
    /// Outcomes of view requests, keyed by image and then by client.
    outcomes: BTreeMap<u32, BTreeMap<u32, ViewOutcomes>>,
}

struct SharedImage {
    file: SealedImageFile,
    original: InputImage,
}

/// A view request that got no valid response, so it may or may not have spent a view.
struct UnresolvedView {
    image_index: u32,
    client: u32,
    id: RequestId,
}

/// The response to one workload request.
pub struct WorkloadResponse {
    /// The request kind. For a view, also indicates whether it was denied.
    pub kind: LoadRequestKind,
    pub node: NodeId,
    /// Processing time reported by the node, or zero if it reported none.
    pub job_time: Duration,
    /// Bytes sent from the client to the node.
    pub bytes_in: u64,
    /// Bytes sent from the node to the client.
    pub bytes_out: u64,
    pub attempts: Vec<JobAttempt>,
    /// The data to verify, or `None` if the view was denied.
    pub check: Option<SealedImageCheck>,
}

/// A sealed image and the original that it must contain.
pub struct SealedImageCheck {
    pub sealed: Bytes,
    pub picture: InputImage,
    pub work: JobSpec,
    /// The key released to the recipient. `None` for a newly sealed image, which is verified with the cluster key.
    pub key: Option<DataKey>,
}

impl ShareWorkload {
    /// Registers one user per client.
    pub async fn setup(
        plan: ShareWorkloadPlan,
        cluster: Cluster,
        originals: Vec<InputImage>,
        run_id: &str,
    ) -> Result<ShareWorkload> {
        let identity = cluster.identity().await.context("cannot fetch the cluster identity")?;
        let registrations = (0..plan.clients).map(async |client| {
            let signer = UserRequestSigner::generate(identity.cluster_id)?;
            let name = format!("demo-{run_id}-{}", client + 1);
            let result = register(&cluster, &signer, &name, identity.needs_invitation).await;
            result.with_context(|| format!("cannot register user {name}"))?;
            anyhow::Ok(Arc::new(signer))
        });
        let users: Vec<_> = futures::stream::iter(registrations).buffered(MAX_CONCURRENT_CALLS).collect().await;
        let users = users.into_iter().collect::<Result<Vec<_>>>()?;
        let state = ShareWorkloadState {
            selector: ViewTargetSelector::new(plan),
            images: BTreeMap::new(),
            outcomes: BTreeMap::new(),
        };
        Ok(ShareWorkload {
            plan,
            cluster,
            users,
            originals,
            state: Mutex::new(state),
            sealed_count: watch::Sender::new(0),
        })
    }

    fn lock_state(&self) -> MutexGuard<'_, ShareWorkloadState> {
        self.state.lock()
    }

    /// Chooses whether this request seals or views an image. For a view, waits until an image is available.
    /// `sequence` is the position of the request among those of `client`.
    ///
    /// # Errors
    /// Fails if no image is sealed before the timeout.
    pub async fn next(&self, client: u32, sequence: u32) -> Result<ShareOperation, FailedRequestError> {
        if let Some(image) = self.plan.sealed_by(client, sequence) {
            return Ok(ShareOperation::Seal(image));
        }
        let mut sealed_count = self.sealed_count.subscribe();
        let wait_for_image = async {
            loop {
                sealed_count.mark_unchanged();
                if let Some(image) = self.lock_state().selector.next(client, sequence) {
                    return image;
                }
                // `self` owns the sender, so the channel stays open.
                let _ = sealed_count.changed().await;
            }
        };
        match tokio::time::timeout(FIRST_IMAGE_TIMEOUT, wait_for_image).await {
            Ok(image) => Ok(ShareOperation::View(image)),
            Err(_) => Err(FailedRequestError {
                reason: "no_picture".to_owned(),
                detail: format!("no encrypted image became available within {} s", FIRST_IMAGE_TIMEOUT.as_secs()),
                attempts: Vec::new(),
            }),
        }
    }

    /// Sends the request chosen by [`next`](ShareWorkload::next).
    ///
    /// # Errors
    /// Fails if the response is missing or invalid.
    pub async fn send(
        &self,
        operation: ShareOperation,
        planned: &PlannedRequest,
    ) -> Result<WorkloadResponse, FailedRequestError> {
        match operation {
            ShareOperation::Seal(image) => self.seal(image, planned).await,
            ShareOperation::View(image) => self.view(image, planned).await,
        }
    }

    async fn seal(&self, image_index: u32, planned: &PlannedRequest) -> Result<WorkloadResponse, FailedRequestError> {
        let original = &self.originals[planned.picture];
        let owner = &self.users[self.plan.owner(image_index) as usize];
        let quotas = self.plan.rights(image_index);
        let recipients: Vec<(String, u64)> =
            quotas.iter().map(|(recipient, views)| (self.user(*recipient).to_string(), *views)).collect();
        let input = (original.name.as_str(), original.bytes.clone());
        let options = ShareOptions { to: recipients, ..ShareOptions::default() };

        let response = sharing::seal_on_node(&self.cluster, owner, input, &options, planned.id)
            .await
            .map_err(FailedRequestError::from)?;
        let file = SealedImageFile::parse(response.image.clone(), ImageSizeLimits::default()).map_err(|error| {
            FailedRequestError {
                reason: "bad_answer".to_owned(),
                detail: format!("the encrypted image has no header: {error}"),
                attempts: response.attempts.clone(),
            }
        })?;

        self.publish_image(image_index, SharedImage { file, original: original.clone() });
        Ok(WorkloadResponse {
            kind: LoadRequestKind::Seal,
            node: response.node,
            job_time: response.job_time,
            bytes_in: original.bytes.len() as u64,
            bytes_out: response.image.len() as u64,
            attempts: response.attempts,
            check: Some(SealedImageCheck {
                sealed: response.image,
                picture: original.clone(),
                work: JobSpec::Seal(SealedImageEncoding::Compact),
                key: None,
            }),
        })
    }

    /// Makes a sealed image available for views, and wakes the recipients that are waiting for one.
    fn publish_image(&self, image_index: u32, image: SharedImage) {
        let mut state = self.lock_state();
        state.images.insert(image_index, Arc::new(image));
        state.selector.add(image_index);
        drop(state);
        self.sealed_count.send_modify(|count| *count += 1);
    }

    async fn view(&self, image_index: u32, planned: &PlannedRequest) -> Result<WorkloadResponse, FailedRequestError> {
        let Some(image) = self.lock_state().images.get(&image_index).cloned() else {
            unreachable!("the selector only returns stored images")
        };
        // The outcome is unknown until a response arrives.
        self.update_outcomes(image_index, planned.client, |outcome| {
            outcome.unknown.insert(planned.id);
        });

        let recipient = &self.users[planned.client as usize];
        let start = now();
        // `request_view` accepts several secrets. Pass only the recipient's current one.
        let secret = std::iter::once(recipient.secret());
        let (tried_nodes, result) =
            sharing::request_view(&self.cluster, recipient, secret, &image.file, planned.id).await;
        let elapsed = now().since(start);
        let attempts = to_attempts(&tried_nodes, elapsed);

        let kind;
        let bytes_out;
        let check;
        match result {
            Ok(ImageViewOutcome::Released(response, view_key)) => {
                // The view is spent even if the response turns out to be wrong.
                self.record_release(image_index, planned.client, planned.id);
                if view_key.name != image.original.name {
                    return Err(failure("wrong_answer", "the key was released with the wrong image name", attempts));
                }
                kind = LoadRequestKind::View;
                bytes_out = response.key.map_or(0, |key| key.len() as u64);
                check = Some(verification_input(&image, &view_key));
            }
            Ok(ImageViewOutcome::Denied(denial)) => {
                self.record_denial(image_index, planned.client, planned.id);
                kind = LoadRequestKind::Refusal;
                bytes_out = denial.reason().len() as u64;
                check = None;
            }
            // The outcome stays unknown, so the request is retried after the run.
            Err(error) => return Err(FailedRequestError { reason: error.code(), detail: error.to_string(), attempts }),
        }

        let Some(node) = tried_nodes.last().copied().flatten() else {
            return Err(failure("bad_answer", "the response came from an unknown node address", attempts));
        };
        let bytes_in = image.file.header.as_bytes().len() as u64;
        Ok(WorkloadResponse { kind, node, job_time: Duration::ZERO, bytes_in, bytes_out, attempts, check })
    }

    fn user(&self, client: u32) -> UserId {
        self.users[client as usize].user
    }

    fn update_outcomes(&self, image: u32, client: u32, update: impl FnOnce(&mut ViewOutcomes)) {
        let mut state = self.lock_state();
        let by_client = state.outcomes.entry(image).or_default();
        update(by_client.entry(client).or_default());
    }

    fn record_release(&self, image: u32, client: u32, id: RequestId) {
        self.update_outcomes(image, client, |outcome| {
            outcome.unknown.remove(&id);
            outcome.released.insert(id);
        });
    }

    fn record_denial(&self, image: u32, client: u32, id: RequestId) {
        self.update_outcomes(image, client, |outcome| {
            outcome.unknown.remove(&id);
            outcome.denied += 1;
        });
    }

    /// Retries requests with unknown outcomes under their original IDs. The cluster deduplicates by ID, so no view is
    /// spent twice.
    async fn resolve_unknown_outcomes(&self) {
        let unresolved = self.unresolved_views();
        let deadline = now() + RESOLVE_TIMEOUT;
        let retries = unresolved.into_iter().map(|view| self.retry_view(view, deadline));
        futures::stream::iter(retries).buffer_unordered(MAX_CONCURRENT_CALLS).collect::<()>().await;
    }

    fn unresolved_views(&self) -> Vec<UnresolvedView> {
        let state = self.lock_state();
        let mut unresolved = Vec::new();
        for (&image_index, by_client) in &state.outcomes {
            for (&client, outcomes) in by_client {
                for &id in &outcomes.unknown {
                    unresolved.push(UnresolvedView { image_index, client, id });
                }
            }
        }
        unresolved
    }

    /// Repeats a view request until the cluster responds or `deadline` passes, and records the outcome.
    async fn retry_view(&self, view: UnresolvedView, deadline: MonotonicTime) {
        let UnresolvedView { image_index, client, id } = view;
        let Some(image) = self.lock_state().images.get(&image_index).cloned() else { return };
        let recipient = &self.users[client as usize];
        let outcome = loop {
            let secret = std::iter::once(recipient.secret());
            let (_tried_nodes, result) = sharing::request_view(&self.cluster, recipient, secret, &image.file, id).await;
            if let Ok(outcome) = result {
                break outcome;
            }
            if now() >= deadline {
                return;
            }
            tokio::time::sleep(RESOLVE_RETRY_DELAY).await;
        };

        match outcome {
            ImageViewOutcome::Released(_, view_key) => {
                // Unlike in `view`, this response does not go to the verification workers, so it is checked here.
                // If the key does not unseal the image, the outcome stays unknown, which fails the run.
                let verification = spawn_blocking(move || unseals_to_original(&image, &view_key)).await;
                if let Ok(true) = verification {
                    self.record_release(image_index, client, id);
                }
            }
            ImageViewOutcome::Denied(_) => self.record_denial(image_index, client, id),
        }
    }

    /// Fetches each image's audit report as its owner and reconciles it with the recipients' outcomes.
    pub async fn prove(&self) -> ViewReconciliationTotals {
        self.resolve_unknown_outcomes().await;
        let images;
        let mut outcomes;
        {
            let mut state = self.lock_state();
            images = state.images.clone();
            outcomes = std::mem::take(&mut state.outcomes);
        }

        let fetches = images.into_iter().map(async |(image_index, image)| {
            let owner = &self.users[self.plan.owner(image_index) as usize];
            let report = match self.cluster.audit_report(owner, &image.file).await {
                Ok(report) => report.ok_or_else(|| "the cluster does not recognize the signer as the owner".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            (image_index, report)
        });
        let reports: Vec<_> = futures::stream::iter(fetches).buffered(MAX_CONCURRENT_CALLS).collect().await;

        let mut accounts = Vec::new();
        for (image_index, report) in reports {
            let quotas = self.plan.rights(image_index);
            let observed = outcomes.remove(&image_index).unwrap_or_default();
            // `given` is what the owner granted, `asked` what the recipients observed, and `told` what the cluster
            // recorded.
            accounts.push(ImageViewAccounting {
                number: image_index,
                given: quotas.into_iter().map(|(client, views)| (self.user(client), views)).collect(),
                asked: observed.into_iter().map(|(client, outcome)| (self.user(client), outcome)).collect(),
                told: report,
            });
        }
        ViewReconciliationTotals::from_accounts(&accounts)
    }
}

/// The operation that a request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareOperation {
    /// Seals the image with this index.
    Seal(u32),
    /// Requests a view of the image with this index.
    View(u32),
}

fn failure(reason: &str, detail: &str, attempts: Vec<JobAttempt>) -> FailedRequestError {
    FailedRequestError { reason: reason.to_owned(), detail: detail.to_owned(), attempts }
}

fn unseals_to_original(image: &SharedImage, view_key: &ViewKey) -> bool {
    let Ok(plaintext) = image.file.open(view_key) else { return false };
    compare_bytes(&plaintext, &image.original.bytes).is_ok()
}

fn verification_input(image: &SharedImage, view_key: &ViewKey) -> SealedImageCheck {
    SealedImageCheck {
        sealed: image.file.bytes.clone(),
        picture: image.original.clone(),
        work: JobSpec::Seal(SealedImageEncoding::Compact),
        key: Some(DataKey(view_key.data_key)),
    }
}

/// Returns one attempt per node that a view request tried. Every node but the last either redirected the request or did
/// not respond. Only the total time is known, so all of it goes to the last attempt.
fn to_attempts(tried_nodes: &[Option<NodeId>], elapsed: Duration) -> Vec<JobAttempt> {
    let mut attempts = Vec::with_capacity(tried_nodes.len());
    for (index, node) in tried_nodes.iter().enumerate() {
        let is_last = index + 1 == tried_nodes.len();
        attempts.push(JobAttempt {
            node: *node,
            placed_by: JobPlacementSource::Client,
            took: if is_last { elapsed } else { Duration::ZERO },
            announce: Duration::ZERO,
            failure: if is_last { None } else { Some("asked_again".to_owned()) },
        });
    }
    attempts
}

/// Registers the signer as a user, first creating an invitation with the admin token if the cluster requires one.
async fn register(cluster: &Cluster, signer: &UserRequestSigner, name: &str, needs_invitation: bool) -> Result<()> {
    let invitation = if needs_invitation {
        let reserved_name = None;
        Some(cluster.invite(new_request_id(), INVITATION_TTL_MS, reserved_name).await?.invitation)
    } else {
        None
    };
    let registration = RegisterUserRequest { name: name.to_owned(), keys: signer.keys(), invitation };
    cluster.register(signer, new_request_id(), &registration).await?;
    Ok(())
}
