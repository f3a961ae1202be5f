//! The `--op share` workload: owners seal (encrypt) images for a few recipients with small view quotas, and the
//! recipients race for those views while nodes fail. The cluster grants a view by releasing the image's key.
//!
//! Every client is a user. A recipient keeps several requests in flight, as if from several devices, and requests more
//! views than its quota allows, so a denial can be the correct response. [`plan`] assigns quotas to users.
//!
//! A run uses [`ShareWorkload`] in three phases:
//!
//! 1. `setup` registers the users.
//! 2. For each request, `next` chooses an operation and `send` performs it.
//! 3. `prove` uses [`reconcile`] to check that the cluster counted exactly the views that the recipients received.

pub(crate) mod plan;
pub(crate) mod reconcile;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::StreamExt;
use image_cloud_base::identity::ViewKey;
use image_cloud_base::task::spawn_blocking;
use image_cloud_base::time::now;
use image_cloud_client::api::new_request_id;
use image_cloud_client::{Cluster, JobAttempt, JobPlacementSource, JobSpec, SealedImageFile, UserRequestSigner};
use image_cloud_image::{DataKey, ImageSizeLimits};
use image_cloud_protocol::id::{NodeId, RequestId, UserId};
use image_cloud_protocol::job::SealedImageEncoding;
use image_cloud_protocol::sharing_api::RegisterUserRequest;
use image_cloud_protocol::time::MonotonicTime;
use image_cloud_sharing as sharing;
use image_cloud_sharing::{ImageViewOutcome, ShareOptions};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::load::input_images::InputImage;
use crate::load::request_plan::PlannedRequest;
use crate::load::request_record::{FailedRequestError, LoadRequestKind};
use crate::load::verification_workers::compare_bytes;
use plan::{ShareWorkloadPlan, ViewTargetSelector};
use reconcile::{ImageViewAccounting, ViewOutcomes, ViewReconciliationTotals};

/// Number of concurrent requests per client.
pub(crate) const REQUESTS_IN_FLIGHT_PER_CLIENT: u32 = 4;
/// Concurrency limit for setup and verification calls.
const MAX_CONCURRENT_CALLS: usize = 16;
const INVITATION_TTL_MS: u64 = 60_000;
/// How long a recipient waits for another client to seal the first image.
const FIRST_IMAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request with an unknown outcome is retried after the run.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between those retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// State shared by all clients in an `--op share` run.
pub(crate) struct ShareWorkload {
    plan: ShareWorkloadPlan,
    cluster: Cluster,
    /// One user per client.
    users: Vec<Arc<UserRequestSigner>>,
    /// The input images. Each one can be sealed many times, and every sealed image has its own `image_index`.
    originals: Vec<InputImage>,
    state: Mutex<ShareWorkloadState>,
    /// Number of images sealed so far. Recipients with no image to open wait for it to change.
    sealed_count: watch::Sender<usize>,
}

struct ShareWorkloadState {
    selector: ViewTargetSelector,
    /// The images sealed so far, keyed by `image_index`.
    images: BTreeMap<u32, Arc<SharedImage>>,
    /// Outcomes of view requests, keyed by `image_index` and then by client.
    outcomes: BTreeMap<u32, BTreeMap<u32, ViewOutcomes>>,
}

struct SharedImage {
    file: SealedImageFile,
    original: InputImage,
}

/// The operation that a request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShareOperation {
    /// Seals the image with this index.
    Seal(u32),
    /// Requests a view of the image with this index.
    View(u32),
}

/// One client's request to view an image. A retry repeats the same request, including its ID.
#[derive(Clone, Copy)]
struct ViewRequest {
    image_index: u32,
    client: u32,
    id: RequestId,
}

/// The response to one workload request.
pub(crate) struct WorkloadResponse {
    /// The request kind. A granted view is a `View`, and a denied one is a `DeniedView`.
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
pub(crate) struct SealedImageCheck {
    pub sealed: Bytes,
    /// The original image.
    pub original: InputImage,
    /// The job that produced `sealed` from the original.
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
            register(&cluster, &signer, &name, identity.needs_invitation)
                .await
                .with_context(|| format!("cannot register user {name}"))?;
            anyhow::Ok(Arc::new(signer))
        });
        let results: Vec<_> = futures::stream::iter(registrations).buffered(MAX_CONCURRENT_CALLS).collect().await;
        let users = results.into_iter().collect::<Result<Vec<_>>>()?;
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
        if let Some(image_index) = self.plan.sealed_by(client, sequence) {
            return Ok(ShareOperation::Seal(image_index));
        }
        let mut sealed_count = self.sealed_count.subscribe();
        let wait_for_image = async {
            loop {
                // Mark the count as seen before asking the selector, so that any later image ends the wait below.
                sealed_count.mark_unchanged();
                if let Some(image_index) = self.lock_state().selector.next(client, sequence) {
                    return image_index;
                }
                // `self` owns the sender, so the channel stays open and the wait cannot fail.
                let _ = sealed_count.changed().await;
            }
        };
        match tokio::time::timeout(FIRST_IMAGE_TIMEOUT, wait_for_image).await {
            Ok(image_index) => Ok(ShareOperation::View(image_index)),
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
            ShareOperation::Seal(image_index) => self.seal(image_index, planned).await,
            ShareOperation::View(image_index) => self.view(image_index, planned).await,
        }
    }

    async fn seal(&self, image_index: u32, planned: &PlannedRequest) -> Result<WorkloadResponse, FailedRequestError> {
        let original = &self.originals[planned.image_index];
        let owner = &self.users[self.plan.owner(image_index) as usize];
        let quotas_by_client = self.plan.rights(image_index);
        let quotas_by_user: Vec<(String, u64)> =
            quotas_by_client.iter().map(|(client, quota)| (self.user_id(*client).to_string(), *quota)).collect();
        let name_and_bytes = (original.name.as_str(), original.bytes.clone());
        let options = ShareOptions { to: quotas_by_user, ..ShareOptions::default() };

        let response = sharing::seal_on_node(&self.cluster, owner, name_and_bytes, &options, planned.id)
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
                original: original.clone(),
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
        let request = ViewRequest { image_index, client: planned.client, id: planned.id };
        self.record_unknown_outcome(request);

        let recipient = &self.users[planned.client as usize];
        let start = now();
        let private_keys = std::iter::once(recipient.secret());
        let (tried_nodes, result) =
            sharing::request_view(&self.cluster, recipient, private_keys, &image.file, planned.id).await;
        let elapsed = now().since(start);
        let attempts = to_attempts(&tried_nodes, elapsed);

        let (kind, response_bytes, check) = match result {
            Ok(ImageViewOutcome::Released(response, view_key)) => {
                // The view is spent even if the response turns out to be wrong.
                self.record_release(request);
                if view_key.name != image.original.name {
                    return Err(failure("wrong_answer", "the key was released with the wrong image name", attempts));
                }
                let response_bytes = response.key.map_or(0, |key| key.len() as u64);
                (LoadRequestKind::View, response_bytes, Some(sealed_image_check(&image, &view_key)))
            }
            Ok(ImageViewOutcome::Denied(denial)) => {
                self.record_denial(request);
                let response_bytes = denial.reason().len() as u64;
                (LoadRequestKind::DeniedView, response_bytes, None)
            }
            // The outcome stays unknown, so the request is retried after the run.
            Err(error) => return Err(FailedRequestError { reason: error.code(), detail: error.to_string(), attempts }),
        };

        // The last node tried is the one that responded. Its entry is `None` if its ID is unknown.
        let responding_node = tried_nodes.last().copied().flatten();
        let Some(node) = responding_node else {
            return Err(failure("bad_answer", "the response came from an unknown node address", attempts));
        };
        // A view request sends the image's header instead of the whole image.
        let request_bytes = image.file.header.as_bytes().len() as u64;
        Ok(WorkloadResponse {
            kind,
            node,
            job_time: Duration::ZERO,
            bytes_in: request_bytes,
            bytes_out: response_bytes,
            attempts,
            check,
        })
    }

    fn user_id(&self, client: u32) -> UserId {
        self.users[client as usize].user
    }

    fn update_outcomes(&self, request: ViewRequest, update: impl FnOnce(&mut ViewOutcomes)) {
        let mut state = self.lock_state();
        let by_client = state.outcomes.entry(request.image_index).or_default();
        let outcomes = by_client.entry(request.client).or_default();
        update(outcomes);
    }

    /// Records a request that is about to be sent. Until a response arrives, it may or may not have spent a view.
    fn record_unknown_outcome(&self, request: ViewRequest) {
        self.update_outcomes(request, |outcomes| {
            outcomes.unknown.insert(request.id);
        });
    }

    fn record_release(&self, request: ViewRequest) {
        self.update_outcomes(request, |outcomes| {
            outcomes.unknown.remove(&request.id);
            outcomes.released.insert(request.id);
        });
    }

    fn record_denial(&self, request: ViewRequest) {
        self.update_outcomes(request, |outcomes| {
            outcomes.unknown.remove(&request.id);
            outcomes.denied += 1;
        });
    }

    /// Retries requests with unknown outcomes under their original IDs. The cluster deduplicates by ID, so no view is
    /// spent twice.
    async fn retry_unknown_outcomes(&self) {
        let requests = self.requests_with_unknown_outcome();
        let deadline = now() + RETRY_TIMEOUT;
        let retries = requests.into_iter().map(|request| self.retry_view(request, deadline));
        futures::stream::iter(retries).buffer_unordered(MAX_CONCURRENT_CALLS).collect::<()>().await;
    }

    fn requests_with_unknown_outcome(&self) -> Vec<ViewRequest> {
        let state = self.lock_state();
        let mut requests = Vec::new();
        for (&image_index, by_client) in &state.outcomes {
            for (&client, outcomes) in by_client {
                for &id in &outcomes.unknown {
                    requests.push(ViewRequest { image_index, client, id });
                }
            }
        }
        requests
    }

    /// Repeats a view request until the cluster responds or `deadline` passes, and records the outcome.
    async fn retry_view(&self, request: ViewRequest, deadline: MonotonicTime) {
        let ViewRequest { image_index, client, id } = request;
        let Some(image) = self.lock_state().images.get(&image_index).cloned() else { return };
        let recipient = &self.users[client as usize];
        let outcome = loop {
            let private_keys = std::iter::once(recipient.secret());
            let (_tried_nodes, result) =
                sharing::request_view(&self.cluster, recipient, private_keys, &image.file, id).await;
            if let Ok(outcome) = result {
                break outcome;
            }
            if now() >= deadline {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };

        match outcome {
            ImageViewOutcome::Released(_, view_key) => {
                // During the run, the caller of `send` verifies each key. A retry has to verify the key itself.
                let verification = spawn_blocking(move || unseals_to_original(&image, &view_key));
                let is_correct_key = verification.await.unwrap_or(false);
                // With a wrong key, the outcome stays unknown, which fails the run.
                if is_correct_key {
                    self.record_release(request);
                }
            }
            ImageViewOutcome::Denied(_) => self.record_denial(request),
        }
    }

    /// Reconciles the recipients' outcomes with each image's audit report, which is the cluster's record of its views.
    /// This consumes the outcomes, so call it once, after the run.
    pub async fn prove(&self) -> ViewReconciliationTotals {
        self.retry_unknown_outcomes().await;
        let (images, mut outcomes_by_image) = {
            let mut state = self.lock_state();
            let images = state.images.clone();
            let outcomes_by_image = std::mem::take(&mut state.outcomes);
            (images, outcomes_by_image)
        };

        let fetches = images.into_iter().map(async |(image_index, image)| {
            let owner = &self.users[self.plan.owner(image_index) as usize];
            let report = match self.cluster.audit_report(owner, &image.file).await {
                Ok(Some(report)) => Ok(report),
                Ok(None) => Err("the cluster does not recognize the signer as the owner".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            (image_index, report)
        });
        let reports: Vec<_> = futures::stream::iter(fetches).buffered(MAX_CONCURRENT_CALLS).collect().await;

        let mut accounts = Vec::new();
        for (image_index, audit_report) in reports {
            let quotas_by_client = self.plan.rights(image_index);
            let outcomes_by_client = outcomes_by_image.remove(&image_index).unwrap_or_default();
            let granted_quotas =
                quotas_by_client.into_iter().map(|(client, quota)| (self.user_id(client), quota)).collect();
            let observed_outcomes =
                outcomes_by_client.into_iter().map(|(client, outcomes)| (self.user_id(client), outcomes)).collect();
            accounts.push(ImageViewAccounting {
                number: image_index,
                given: granted_quotas,
                asked: observed_outcomes,
                told: audit_report,
            });
        }
        ViewReconciliationTotals::from_accounts(&accounts)
    }
}

fn failure(reason: &str, detail: &str, attempts: Vec<JobAttempt>) -> FailedRequestError {
    FailedRequestError { reason: reason.to_owned(), detail: detail.to_owned(), attempts }
}

fn unseals_to_original(image: &SharedImage, view_key: &ViewKey) -> bool {
    let Ok(plaintext) = image.file.open(view_key) else { return false };
    compare_bytes(&plaintext, &image.original.bytes).is_ok()
}

fn sealed_image_check(image: &SharedImage, view_key: &ViewKey) -> SealedImageCheck {
    SealedImageCheck {
        sealed: image.file.bytes.clone(),
        original: image.original.clone(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_attempt_of_a_view_succeeds_and_takes_time() {
        let elapsed = Duration::from_millis(7);
        let attempts = to_attempts(&[Some(NodeId(3)), Some(NodeId(1))], elapsed);
        let rows: Vec<_> =
            attempts.iter().map(|attempt| (attempt.node, attempt.took, attempt.failure.as_deref())).collect();
        assert_eq!(rows, [(Some(NodeId(3)), Duration::ZERO, Some("asked_again")), (Some(NodeId(1)), elapsed, None)]);
    }
}
