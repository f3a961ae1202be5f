//! Image workers. They run on dedicated low-priority threads, so that image jobs never delay heartbeats or Raft.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use actix::{Actor, Addr, Handler, SyncArbiter, SyncContext};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use bytes::Bytes;
use image_cloud_base::protocol::problem::{Problem, ProblemCode};
use image_cloud_base::{scheduling, time};
use image_cloud_core::admission::Done;
use image_cloud_image::{
    ClusterId, Cover, DataKey, ImageError, ImageNonce, Limits, Scratch, SealKeys, SealOptions, Task,
};

use super::queue::Order;
use crate::state::Keys;

/// Keys, limits and settings shared by all workers.
pub struct Tools {
    /// The cluster keys that wrap headers.
    pub keys: Arc<Keys>,
    /// Unset until the node learns the cluster ID. Seal jobs fail until then.
    pub cluster_id: OnceLock<ClusterId>,
    /// The image that a sealed file displays, e.g. *Access Denied*.
    pub cover: Cover,
    pub limits: Limits,
    /// Minimum duration of a job. Faster jobs sleep to simulate heavier work.
    pub simulated_delay: Duration,
}

/// An actor that processes image jobs on its own thread.
pub struct Worker {
    tools: Arc<Tools>,
    scratch: Scratch,
}

/// Starts a pool of `count` workers. Their mailbox is unbounded, so the job queue limits its length.
pub fn start_workers(count: u32, tools: &Arc<Tools>) -> Addr<Worker> {
    let tools = Arc::clone(tools);
    SyncArbiter::start(count as usize, move || Worker { tools: Arc::clone(&tools), scratch: Scratch::default() })
}

impl Actor for Worker {
    type Context = SyncContext<Self>;

    fn started(&mut self, _context: &mut Self::Context) {
        scheduling::bulk_in_the_background();
    }
}

impl Handler<Order> for Worker {
    type Result = Result<Done, Problem>;

    fn handle(&mut self, order: Order, _context: &mut Self::Context) -> Self::Result {
        let Order { mut ticket, work, image, permit } = order;
        ticket.start();
        let started = time::now();
        // If a decoder panics on a malicious file, only that request fails.
        let result = catch_unwind(AssertUnwindSafe(|| self.perform(&work, &image)));
        drop(permit);
        let finished = result.unwrap_or_else(|_| {
            self.scratch = Scratch::default();
            Err(Problem::new(ProblemCode::BadImage, "the decoder gave up on this file; it is damaged or hostile"))
        })?;
        let rest = self.tools.simulated_delay.saturating_sub(time::now().since(started));
        if !rest.is_zero() {
            std::thread::sleep(rest);
        }
        Ok(ticket.finish(Bytes::from(finished), work, &image))
    }
}

impl Worker {
    fn perform(&mut self, work: &Task, file: &[u8]) -> Result<Vec<u8>, Problem> {
        let tools = &self.tools;
        let image_error = |error: ImageError| error.problem();
        match work {
            Task::Label { label, form } => {
                image_cloud_image::label(file, label, &tools.limits, *form, &mut self.scratch).map_err(image_error)
            }
            Task::Seal { form, name, terms } => {
                let Some(cluster_id) = tools.cluster_id.get() else {
                    let detail =
                        "this node has not learned the cluster id yet: it locks pictures after the first election";
                    return Err(Problem::new(ProblemCode::NoClusterId, detail));
                };
                let keys = SealKeys {
                    cluster_key: tools.keys.current(),
                    cluster_id: *cluster_id,
                    image_nonce: ImageNonce(random_bytes()?),
                    data_key: DataKey(random_bytes()?),
                };
                let options = SealOptions { cover: tools.cover.clone(), form: *form, terms: terms.clone() };
                image_cloud_image::seal(file, name, &keys, &options, &tools.limits, &mut self.scratch)
                    .map_err(image_error)
            }
        }
    }
}

/// Returns cryptographically secure random bytes.
pub fn random_bytes<const N: usize>() -> Result<[u8; N], Problem> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Problem::new(ProblemCode::Internal, "the system gave no random bytes"))?;
    Ok(bytes)
}
