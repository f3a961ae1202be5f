//! The `--op share` workload: owners seal images for a few recipients with small view quotas, and the recipients race
//! for those views while nodes fail.
//!
//! Every client is a user. A recipient keeps several requests in flight, as if from several devices, and requests more
//! views than its quota allows, so a denial can be the correct response. [`plan`] assigns rights to users, and
//! [`proof`] verifies the result.

pub mod plan;
pub mod reconcile;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures::StreamExt;
use image_cloud_base::id::{NodeId, RequestId, UserId};
use image_cloud_base::identity::Released;
use image_cloud_base::protocol::job::SealForm;
use image_cloud_base::protocol::sharing::Registration;
use image_cloud_base::time::now;
use image_cloud_client::api::fresh_id;
use image_cloud_client::sharing::{self, Sharing, ViewAnswer};
use image_cloud_client::{Attempt, Cluster, PlacedBy, SealedFile, Signer, Work};
use image_cloud_image::{DataKey, Limits};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::images::Picture;
use crate::record::{Kind, Refused};
use crate::request_plan::Planned;
use crate::verifier::same_bytes;
use plan::{SharePlan, Shelf};
use reconcile::{Account, Asked, RightsProof};

/// Number of concurrent requests per client.
pub const LANES: u32 = 4;
/// Concurrency limit for setup and verification calls.
const CALLS_IN_FLIGHT: usize = 16;
const INVITED_FOR_MS: u64 = 60_000;
/// How long a recipient waits for another client to seal the first image.
const FIRST_PICTURE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request with an unknown outcome is retried after the run.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between those retries.
const SETTLE_PAUSE: Duration = Duration::from_millis(200);

/// State shared by all clients in an `--op share` run.
pub struct Share {
    plan: SharePlan,
    cluster: Cluster,
    /// One user per client.
    users: Vec<Arc<Signer>>,
    pictures: Vec<Picture>,
    state: Mutex<State>,
    /// Number of images sealed so far. Recipients with no image to open wait for it to change.
    sealed: watch::Sender<usize>,
}

struct State {
    shelf: Shelf,
    /// Sealed images by index.
    images: BTreeMap<u32, Arc<Image>>,
    /// Outcomes of view requests, keyed by image and then by client.
    asked: BTreeMap<u32, BTreeMap<u32, Asked>>,
}

struct Image {
    file: SealedFile,
    picture: Picture,
}

/// The response to one workload request.
pub struct Answered {
    /// The request kind. For a view, also indicates whether it was denied.
    pub kind: Kind,
    pub node: NodeId,
    /// Processing time reported by the node, or zero if it reported none.
    pub job_time: Duration,
    /// Bytes sent.
    pub bytes_in: u64,
    /// Bytes received.
    pub bytes_out: u64,
    pub attempts: Vec<Attempt>,
    /// The data to verify, or `None` if the view was denied.
    pub check: Option<ToCheck>,
}

/// A sealed image and the original that it must contain.
pub struct ToCheck {
    pub sealed: Bytes,
    pub picture: Picture,
    pub work: Work,
    /// The key released to the recipient. `None` for a newly sealed image, which is verified with the cluster key.
    pub key: Option<DataKey>,
}

impl Share {
    /// Registers one user per client.
    pub async fn begin(plan: SharePlan, cluster: Cluster, pictures: Vec<Picture>, run_id: &str) -> Result<Share> {
        let about = cluster.identity().await.context("the cluster does not say who it is")?;
        let registering = (0..plan.clients).map(async |number| {
            let signer = Signer::fresh(about.cluster_id)?;
            let name = format!("demo-{run_id}-{}", number + 1);
            let registered = register(&cluster, &signer, &name, about.needs_invitation).await;
            registered.with_context(|| format!("cannot register user {name}"))?;
            anyhow::Ok(Arc::new(signer))
        });
        let users: Vec<_> = futures::stream::iter(registering).buffered(CALLS_IN_FLIGHT).collect().await;
        let users = users.into_iter().collect::<Result<Vec<_>>>()?;
        let state = State { shelf: Shelf::new(plan), images: BTreeMap::new(), asked: BTreeMap::new() };
        Ok(Share { plan, cluster, users, pictures, state: Mutex::new(state), sealed: watch::Sender::new(0) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Chooses whether this request seals or views an image. For a view, waits until an image is available.
    ///
    /// # Errors
    /// Fails if no image is sealed before the timeout.
    pub async fn next(&self, client: u32, turn: u32) -> Result<Next, Refused> {
        if let Some(image) = self.plan.sealed_by(client, turn) {
            return Ok(Next::Seal(image));
        }
        let mut sealed = self.sealed.subscribe();
        let waiting = async {
            loop {
                sealed.mark_unchanged();
                if let Some(image) = self.state().shelf.next(client, turn) {
                    return image;
                }
                // `self` owns the sender, so the channel stays open.
                let _ = sealed.changed().await;
            }
        };
        let image = tokio::time::timeout(FIRST_PICTURE_TIMEOUT, waiting).await.map_err(|_| Refused {
            reason: "no_picture".to_owned(),
            detail: format!("nobody had locked a picture for it within {} s", FIRST_PICTURE_TIMEOUT.as_secs()),
            attempts: Vec::new(),
        })?;
        Ok(Next::View(image))
    }

    /// Sends the request chosen by [`next`](Share::next).
    ///
    /// # Errors
    /// Fails if the response is missing or invalid.
    pub async fn send(&self, next: Next, planned: &Planned) -> Result<Answered, Refused> {
        match next {
            Next::Seal(image) => self.seal(image, planned).await,
            Next::View(image) => self.view(image, planned).await,
        }
    }

    async fn seal(&self, number: u32, planned: &Planned) -> Result<Answered, Refused> {
        let picture = &self.pictures[planned.picture];
        let owner = &self.users[self.plan.owner(number) as usize];
        let rights = self.plan.rights(number);
        let to: Vec<(String, u64)> =
            rights.iter().map(|(reader, views)| (self.user(*reader).to_string(), *views)).collect();
        let (original, sharing) = ((&*picture.name, picture.bytes.clone()), Sharing { to, ..Sharing::default() });
        let answer =
            sharing::lock(&self.cluster, owner, original, &sharing, planned.id).await.map_err(Refused::from)?;
        let file = SealedFile::of(answer.image.clone(), Limits::default()).map_err(|error| Refused {
            reason: "bad_answer".to_owned(),
            detail: format!("the locked picture has no header: {error}"),
            attempts: answer.attempts.clone(),
        })?;
        {
            let mut state = self.state();
            state.images.insert(number, Arc::new(Image { file, picture: picture.clone() }));
            state.shelf.add(number);
        }
        self.sealed.send_modify(|count| *count += 1);
        Ok(Answered {
            kind: Kind::Seal,
            node: answer.node,
            job_time: answer.job_time,
            bytes_in: picture.bytes.len() as u64,
            bytes_out: answer.image.len() as u64,
            attempts: answer.attempts,
            check: Some(ToCheck {
                sealed: answer.image,
                picture: picture.clone(),
                work: Work::Seal(SealForm::Compact),
                key: None,
            }),
        })
    }

    async fn view(&self, number: u32, planned: &Planned) -> Result<Answered, Refused> {
        let Some(image) = self.state().images.get(&number).cloned() else {
            unreachable!("an image is on the shelf only when it is here")
        };
        self.update_asked(number, planned.client, |asked| {
            asked.unknown.insert(planned.id);
        });
        let reader = &self.users[planned.client as usize];
        let began = now();
        let secret = std::iter::once(reader.secret());
        let (route, result) = sharing::ask(&self.cluster, reader, secret, &image.file, planned.id).await;
        let took = now().since(began);
        let node = route.last().copied().flatten();
        let attempts = attempts(&route, took);
        let refused = |reason: String, detail: String| Refused { reason, detail, attempts: attempts.clone() };
        let header_bytes = image.file.header.as_bytes().len() as u64;
        let (kind, bytes_out, check) = match result {
            Ok(ViewAnswer::Released(answer, released)) => {
                self.note_release(number, planned.client, planned.id);
                if released.name != image.picture.name {
                    return Err(refused("wrong_answer".to_owned(), "the key came with another name".to_owned()));
                }
                (Kind::View, answer.key.map_or(0, |key| key.len() as u64), Some(to_check(&image, &released)))
            }
            Ok(ViewAnswer::Denied(why)) => {
                self.note_denial(number, planned.client, planned.id);
                (Kind::Refusal, why.reason().len() as u64, None)
            }
            // The outcome stays unknown, so the request is retried after the run.
            Err(error) => return Err(refused(error.code(), error.to_string())),
        };
        let node =
            node.ok_or_else(|| refused("bad_answer".to_owned(), "no node is known by that address".to_owned()))?;
        Ok(Answered { kind, node, job_time: Duration::ZERO, bytes_in: header_bytes, bytes_out, attempts, check })
    }

    fn user(&self, client: u32) -> UserId {
        self.users[client as usize].user
    }

    fn update_asked(&self, image: u32, client: u32, change: impl FnOnce(&mut Asked)) {
        change(self.state().asked.entry(image).or_default().entry(client).or_default());
    }

    fn note_release(&self, image: u32, client: u32, id: RequestId) {
        self.update_asked(image, client, |asked| {
            asked.unknown.remove(&id);
            asked.released.insert(id);
        });
    }

    fn note_denial(&self, image: u32, client: u32, id: RequestId) {
        self.update_asked(image, client, |asked| {
            asked.unknown.remove(&id);
            asked.denied += 1;
        });
    }

    /// Retries requests with unknown outcomes under their original IDs. The cluster deduplicates by ID, so no view is
    /// spent twice.
    async fn settle(&self) {
        let unknown: Vec<(u32, u32, RequestId)> = {
            let state = self.state();
            let of_image = |(image, readers): (&u32, &BTreeMap<u32, Asked>)| {
                let image = *image;
                let of_reader = move |(client, asked): (&u32, &Asked)| {
                    asked.unknown.iter().map(|id| (image, *client, *id)).collect::<Vec<_>>()
                };
                readers.iter().flat_map(of_reader).collect::<Vec<_>>()
            };
            state.asked.iter().flat_map(of_image).collect()
        };
        let end = now() + SETTLE_TIMEOUT;
        let settling = unknown.into_iter().map(async |(number, client, id)| {
            let Some(image) = self.state().images.get(&number).cloned() else { return };
            let reader = &self.users[client as usize];
            loop {
                let secret = std::iter::once(reader.secret());
                match sharing::ask(&self.cluster, reader, secret, &image.file, id).await.1 {
                    Ok(ViewAnswer::Released(_, released)) => {
                        // Count the key as released only if it unseals the image.
                        let open = tokio::task::spawn_blocking(move || {
                            let opened = image.file.open(&released).map_err(|error| error.to_string())?;
                            same_bytes(&opened, &image.picture.bytes)
                        });
                        if matches!(open.await, Ok(Ok(()))) {
                            self.note_release(number, client, id);
                        }
                        return;
                    }
                    Ok(ViewAnswer::Denied(_)) => return self.note_denial(number, client, id),
                    Err(_) if now() < end => tokio::time::sleep(SETTLE_PAUSE).await,
                    Err(_) => return,
                }
            }
        });
        futures::stream::iter(settling).buffer_unordered(CALLS_IN_FLIGHT).collect::<()>().await;
    }

    /// Fetches each image's audit report as its owner and reconciles it with the recipients' outcomes.
    pub async fn prove(&self) -> RightsProof {
        self.settle().await;
        let (images, mut asked) = {
            let mut state = self.state();
            (state.images.clone(), std::mem::take(&mut state.asked))
        };
        let fetching = images.into_iter().map(async |(number, image)| {
            let owner = &self.users[self.plan.owner(number) as usize];
            let told = match self.cluster.told(owner, &image.file).await {
                Ok(told) => told.ok_or_else(|| "the cluster does not know the signer as the owner".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            (number, told)
        });
        let told: Vec<_> = futures::stream::iter(fetching).buffered(CALLS_IN_FLIGHT).collect().await;
        let accounts: Vec<Account> = told
            .into_iter()
            .map(|(number, told)| {
                let by_user = |(client, asked)| (self.user(client), asked);
                let given = self.plan.rights(number).into_iter().map(|(client, views)| (self.user(client), views));
                let asked = asked.remove(&number).unwrap_or_default();
                Account { number, given: given.collect(), asked: asked.into_iter().map(by_user).collect(), told }
            })
            .collect();
        RightsProof::of(&accounts)
    }
}

/// The operation that a request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Seals the image with this index.
    Seal(u32),
    /// Requests a view of the image with this index.
    View(u32),
}

fn to_check(image: &Image, released: &Released) -> ToCheck {
    ToCheck {
        sealed: image.file.bytes.clone(),
        picture: image.picture.clone(),
        work: Work::Seal(SealForm::Compact),
        key: Some(DataKey(released.data_key)),
    }
}

/// Converts a request's route into attempts. Every node but the last either redirected the request or did not respond.
fn attempts(route: &[Option<NodeId>], took: Duration) -> Vec<Attempt> {
    let last = route.len().saturating_sub(1);
    let attempt = |(place, node): (usize, &Option<NodeId>)| Attempt {
        node: *node,
        placed_by: PlacedBy::Client,
        took: if place == last { took } else { Duration::ZERO },
        announce: Duration::ZERO,
        failure: (place < last).then(|| "asked_again".to_owned()),
    };
    route.iter().enumerate().map(attempt).collect()
}

/// Registers the signer as a user, first creating an invitation with the admin token if the cluster requires one.
async fn register(cluster: &Cluster, signer: &Signer, name: &str, needs_invitation: bool) -> Result<()> {
    let invitation = match needs_invitation {
        true => Some(cluster.invite(fresh_id(), INVITED_FOR_MS, None).await?.invitation),
        false => None,
    };
    let registration = Registration { name: name.to_owned(), keys: signer.keys(), invitation };
    cluster.register(signer, fresh_id(), &registration).await?;
    Ok(())
}
