//! Pure planning for the share workload: assigns owners and recipients to images, and selects each recipient's next
//! image. Deterministic for a given seed and event order.
//!
//! An image's *owner* seals (encrypts) it for a few *recipients*, each of whom gets a quota of views. Clients and
//! images are identified by their zero-based indices. A `request_index` counts the requests of one client.
//!
//! The images are sealed in *rounds*, in each of which every owner seals one. They are numbered round by round.

use std::collections::BTreeMap;

const MIN_OWNERS: u32 = 2;
const MAX_OWNERS: u32 = 20;
const MAX_IMAGES_PER_OWNER: u32 = 20;
const MAX_RECIPIENTS: u32 = 16;
/// Each recipient gets between one and this many views of an image.
const MAX_VIEWS: u64 = 5;
/// Requests that a recipient sends per granted view before moving to the next image. The excess requests must be
/// denied.
const ATTEMPTS_PER_VIEW: u64 = 2;
/// About one in this many requests targets an image that the client has no right to view.
const UNAUTHORIZED_ONE_IN: u64 = 10;

// The first input of each hash says what it is for, which keeps the two kinds of random choice independent.
const HASH_FOR_QUOTA: u32 = 1;
const HASH_FOR_VIEW_TARGET: u32 = 2;

/// The workload plan for a run. Every client is a user, and the first few also own images.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShareWorkloadPlan {
    pub seed: u64,
    /// Number of client actors.
    pub clients: u32,
    /// Number of requests per client.
    pub requests_each: u32,
}

impl ShareWorkloadPlan {
    /// Number of clients that own images: a tenth of all clients, clamped to between 2 and 20. Two owners guarantee
    /// that every client can request another user's image.
    pub fn owners(&self) -> u32 {
        let desired_owners = (self.clients / 10).clamp(MIN_OWNERS, MAX_OWNERS);
        desired_owners.min(self.clients)
    }

    /// An owner seals one image for every ten requests, within limits.
    fn images_per_owner(&self) -> u32 {
        (self.requests_each / 10).clamp(1, MAX_IMAGES_PER_OWNER)
    }

    /// Total number of images.
    pub fn images(&self) -> u32 {
        self.owners() * self.images_per_owner()
    }

    /// Returns the client that owns `image`.
    pub fn owner(&self, image: u32) -> u32 {
        image % self.owners()
    }

    /// Returns the image that this request seals, or `None` if the request is a view. Owners seal during the first
    /// three quarters of their requests.
    pub fn sealed_by(&self, client: u32, request_index: u32) -> Option<u32> {
        if client >= self.owners() {
            return None;
        }

        // An owner's first request of each round is the one that seals.
        let sealing_period = self.requests_each / 4 * 3;
        let requests_per_round = (sealing_period / self.images_per_owner()).max(1);
        let round = request_index / requests_per_round;
        let starts_round = request_index.is_multiple_of(requests_per_round);
        if starts_round && round < self.images_per_owner() { Some(round * self.owners() + client) } else { None }
    }

    /// Returns the view quota of each recipient of `image`.
    pub fn rights(&self, image: u32) -> BTreeMap<u32, u64> {
        // The images of one round together reach about every client, unless `MAX_RECIPIENTS` prevents that.
        let clients_per_owner = self.clients.div_ceil(self.owners());
        let clients_except_owner = self.clients - 1;
        let desired_recipients = clients_per_owner.clamp(1, MAX_RECIPIENTS);
        let recipient_count = desired_recipients.min(clients_except_owner);

        // Successive images go to successive blocks of clients, wrapping around. Each round shifts the blocks by one.
        let round = image / self.owners();
        let block_start = u64::from(image) * u64::from(recipient_count) + u64::from(round);
        let clients = u64::from(self.clients);
        let clients_from_block_start = (0..clients).map(|offset| ((block_start + offset) % clients) as u32);
        // If the block includes the owner, the client after the block takes the owner's place.
        clients_from_block_start
            .filter(|client| *client != self.owner(image))
            .take(recipient_count as usize)
            .map(|client| (client, self.view_quota(image, client)))
            .collect()
    }

    fn view_quota(&self, image: u32, recipient: u32) -> u64 {
        1 + self.hash_seeded(&[HASH_FOR_QUOTA, image, recipient]) % MAX_VIEWS
    }

    /// Derives a pseudorandom number from the seed and the given inputs.
    fn hash_seeded(&self, inputs: &[u32]) -> u64 {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"image-cloud demo share").update(&self.seed.to_le_bytes());
        for value in inputs {
            hasher.update(&value.to_le_bytes());
        }
        u64::from_le_bytes(*hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }
}

/// Selects images to view, tracking the sealed images and each recipient's request count.
#[derive(Debug)]
pub(crate) struct ViewTargetSelector {
    plan: ShareWorkloadPlan,
    /// Sealed images in sealing order, each with its recipients' view quotas.
    sealed: Vec<(u32, BTreeMap<u32, u64>)>,
    /// Number of view requests so far, by image and client. A count matters only if the client is a recipient of the
    /// image, so the other counts may be incomplete.
    attempts: BTreeMap<(u32, u32), u64>,
}

impl ViewTargetSelector {
    pub fn new(plan: ShareWorkloadPlan) -> ViewTargetSelector {
        ViewTargetSelector { plan, sealed: Vec::new(), attempts: BTreeMap::new() }
    }

    /// Makes an image available for view requests.
    pub fn add(&mut self, image: u32) {
        self.sealed.push((image, self.plan.rights(image)));
    }

    /// Chooses the client's next image and counts the attempt. Returns `None` until another client has sealed an image.
    pub fn next(&mut self, client: u32, request_index: u32) -> Option<u32> {
        // Split one hash into two independent choices: the kind of image, and which image of that kind.
        let hash = self.plan.hash_seeded(&[HASH_FOR_VIEW_TARGET, client, request_index]);
        let tries_unauthorized = hash.is_multiple_of(UNAUTHORIZED_ONE_IN);
        let random = hash / UNAUTHORIZED_ONE_IN;

        if tries_unauthorized && let Some(image) = self.pick_unauthorized(client, random) {
            return Some(image);
        }
        // A client that is not yet a recipient of any image also sends an unauthorized request.
        let image = self.pick_authorized(client, random).or_else(|| self.pick_unauthorized(client, random))?;
        *self.attempts.entry((image, client)).or_default() += 1;
        Some(image)
    }

    /// Picks an image that was shared with the client: the oldest for which it has attempts left, or else a random one.
    fn pick_authorized(&self, client: u32, random: u64) -> Option<u32> {
        let mut exhausted = Vec::new();
        for (image, quotas) in &self.sealed {
            let Some(quota) = quotas.get(&client) else { continue };
            let attempts = self.attempts.get(&(*image, client)).copied().unwrap_or(0);
            if attempts < quota * ATTEMPTS_PER_VIEW {
                return Some(*image);
            }
            exhausted.push(*image);
        }
        pick(&exhausted, random)
    }

    /// Picks a random image of which the client is neither the owner nor a recipient.
    fn pick_unauthorized(&self, client: u32, random: u64) -> Option<u32> {
        let mut candidates = Vec::new();
        for (image, quotas) in &self.sealed {
            if self.plan.owner(*image) != client && !quotas.contains_key(&client) {
                candidates.push(*image);
            }
        }
        pick(&candidates, random)
    }
}

fn pick(candidates: &[u32], random: u64) -> Option<u32> {
    if candidates.is_empty() {
        return None;
    }
    Some(candidates[random as usize % candidates.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLANS: [(u32, u32); 6] = [(2, 1), (3, 10), (8, 60), (50, 200), (200, 7), (1000, 40)];

    #[test]
    fn each_image_is_sealed_once_by_its_owner_for_other_users() {
        for (clients, requests_each) in PLANS {
            let plan = ShareWorkloadPlan { seed: 7, clients, requests_each };
            let requests =
                (0..clients).flat_map(|client| (0..requests_each).map(move |request_index| (client, request_index)));
            let mut images: Vec<u32> = requests
                .filter_map(|(client, request_index)| {
                    let image = plan.sealed_by(client, request_index)?;
                    assert_eq!(plan.owner(image), client);
                    Some(image)
                })
                .collect();
            images.sort_unstable();
            assert_eq!(images, (0..plan.images()).collect::<Vec<_>>(), "{clients} clients × {requests_each}");
            for image in images {
                let rights = plan.rights(image);
                assert!(!rights.is_empty() && rights.len() <= MAX_RECIPIENTS as usize);
                assert!(!rights.contains_key(&plan.owner(image)));
                assert!(rights.values().all(|views| (1..=MAX_VIEWS).contains(views)));
            }
        }
    }

    #[test]
    fn recipient_exceeds_quota_and_requests_unauthorized_but_not_owned_images() {
        let plan = ShareWorkloadPlan { seed: 7, clients: 50, requests_each: 200 };
        let mut selector = ViewTargetSelector::new(plan);
        assert_eq!(selector.next(9, 0), None);
        (0..plan.images()).for_each(|image| selector.add(image));
        let requested: Vec<u32> = (0..200).filter_map(|request_index| selector.next(9, request_index)).collect();
        assert_eq!(requested.len(), 200);
        let views: u64 = (0..plan.images()).filter_map(|image| plan.rights(image).get(&9).copied()).sum();
        let (permitted, forbidden): (Vec<u32>, Vec<u32>) =
            requested.into_iter().partition(|image| plan.rights(*image).contains_key(&9));
        assert!(permitted.len() as u64 > views && !forbidden.is_empty(), "{views} views, {} attempts", permitted.len());
        assert!(
            (0..200).filter_map(|request_index| selector.next(0, request_index)).all(|image| plan.owner(image) != 0)
        );
    }

    #[test]
    fn every_client_finds_an_image_once_each_owner_has_sealed_one() {
        for (clients, requests_each) in PLANS {
            let plan = ShareWorkloadPlan { seed: 7, clients, requests_each };
            let mut selector = ViewTargetSelector::new(plan);
            (0..plan.owners()).for_each(|image| selector.add(image));
            assert!((0..clients).all(|client| selector.next(client, 1).is_some()), "{clients} clients");
        }
    }
}
