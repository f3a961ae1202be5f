//! The request plan. The seed alone determines the client, operation and image of each request; request IDs also depend
//! on the run ID.

use image_cloud_client::JobSpec;
use image_cloud_protocol::id::RequestId;
use image_cloud_protocol::job::{ImageJobKind, ImageLabel, SealedImageEncoding};

/// The operations that the clients request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum OperationMix {
    /// Encrypt images
    Seal,
    /// Label images
    Label,
    /// Alternate between encrypting and labeling
    Mix,
    /// Encrypt images for named recipients, who race for their views
    Share,
}

impl OperationMix {
    /// Returns the kinds of job that each client sends in turn.
    fn job_kinds(self) -> &'static [ImageJobKind] {
        match self {
            OperationMix::Seal | OperationMix::Share => &[ImageJobKind::Seal],
            OperationMix::Label => &[ImageJobKind::Label],
            OperationMix::Mix => &[ImageJobKind::Seal, ImageJobKind::Label],
        }
    }

    pub(crate) fn encrypts(self) -> bool {
        self.job_kinds().contains(&ImageJobKind::Seal)
    }

    pub(crate) fn labels(self) -> bool {
        self.job_kinds().contains(&ImageJobKind::Label)
    }

    pub(crate) fn only_labels(self) -> bool {
        self.job_kinds() == [ImageJobKind::Label]
    }

    /// Whether the clients follow a `ShareWorkloadPlan`, in which most requests are views instead of jobs. They then
    /// use only the ID and the image of each [`PlannedRequest`].
    pub(crate) fn is_sharing(self) -> bool {
        match self {
            OperationMix::Share => true,
            OperationMix::Seal | OperationMix::Label | OperationMix::Mix => false,
        }
    }
}

/// The inputs from which all requests of a run are derived.
#[derive(Clone, Debug)]
pub struct LoadTestPlan {
    pub seed: u64,
    /// Makes request IDs differ between runs with the same seed, so that no node serves a cached response from an
    /// earlier run.
    pub run_id: String,
    pub clients: u32,
    pub requests_each: u32,
    pub mix: OperationMix,
    /// Number of input images, all of which can be sealed (encrypted).
    pub images: usize,
    /// Indices of the images that can also be labeled.
    pub labelled: Vec<usize>,
}

#[derive(Clone, Debug)]
pub struct PlannedRequest {
    /// Zero-based index of the request in the run.
    pub index: u64,
    /// Zero-based index of the sending client.
    pub client: u32,
    pub id: RequestId,
    /// Index of the input image.
    pub image_index: usize,
    /// The operation. Each label is unique, so verification detects a response that belongs to another request.
    pub work: JobSpec,
}

impl LoadTestPlan {
    /// Returns the number of requests in the run.
    pub(crate) fn total(&self) -> u64 {
        u64::from(self.clients) * u64::from(self.requests_each)
    }

    /// Returns request number `sequence` of `client` (both zero-based). Consecutive requests belong to different
    /// clients, so that all clients send at the same rate in the open-loop model.
    pub fn request(&self, client: u32, sequence: u32) -> PlannedRequest {
        let index = u64::from(sequence) * u64::from(self.clients) + u64::from(client);

        // Pick the image pseudorandomly so that no client or node always gets the same one.
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"image-cloud demo request");
        hasher.update(&self.seed.to_le_bytes());
        hasher.update(&index.to_le_bytes());
        let choice_hash = hasher.finalize();
        let random_bytes = choice_hash.as_bytes()[..8].try_into().expect("the slice is exactly 8 bytes long");
        let random = u64::from_le_bytes(random_bytes);

        // Only the request ID also depends on the run ID.
        hasher.update(self.run_id.as_bytes());
        let mut id = RequestId([0; 16]);
        id.0.copy_from_slice(&hasher.finalize().as_bytes()[..16]);

        let labelable_images = &self.labelled;
        // A kind of job is sent only if an `OperationMix` lists it in `job_kinds`.
        match self.job_kind(client, sequence) {
            ImageJobKind::Label if !labelable_images.is_empty() => {
                let image_index = labelable_images[pick_index(random, labelable_images.len())];
                // The label's contents are arbitrary, except that the quota makes it unique to this request.
                let usernames = vec![format!("client-{}", client + 1), "alice".to_owned(), "bob".to_owned()];
                let work = JobSpec::Label(ImageLabel { usernames, quota: index + 1 });
                PlannedRequest { index, client, id, image_index, work }
            }
            // If no image can be labeled, the client encrypts one instead.
            ImageJobKind::Seal | ImageJobKind::Label => {
                let image_count = self.images;
                let image_index = pick_index(random, image_count);
                let work = JobSpec::Seal(SealedImageEncoding::Compact);
                PlannedRequest { index, client, id, image_index, work }
            }
        }
    }

    fn job_kind(&self, client: u32, sequence: u32) -> ImageJobKind {
        let kinds = self.mix.job_kinds();
        // Each client starts one turn after the previous client, so that all kinds run from the start.
        let turn = client as usize + sequence as usize;
        kinds[turn % kinds.len()]
    }
}

/// Maps a random number to an index below `count`, or to zero if `count` is zero.
fn pick_index(random: u64, count: usize) -> usize {
    (random % count.max(1) as u64) as usize
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plan(seed: u64, run_id: &str) -> LoadTestPlan {
        let labelable = (0..8).collect();
        LoadTestPlan {
            seed,
            run_id: run_id.into(),
            clients: 5,
            requests_each: 40,
            mix: OperationMix::Mix,
            images: 8,
            labelled: labelable,
        }
    }

    fn all_requests(plan: &LoadTestPlan) -> Vec<PlannedRequest> {
        (0..plan.requests_each)
            .flat_map(|sequence| (0..plan.clients).map(move |client| plan.request(client, sequence)))
            .collect()
    }

    #[test]
    fn same_seed_gives_same_plan_with_different_request_ids() {
        let (first, second) = (all_requests(&plan(7, "a")), all_requests(&plan(7, "b")));
        let ids: BTreeSet<_> = first.iter().chain(&second).map(|request| request.id).collect();
        assert_eq!(ids.len(), 400, "request IDs must not repeat across runs");
        for (left, right) in first.iter().zip(&second) {
            assert_eq!(
                (left.index, left.image_index, left.work.operation()),
                (right.index, right.image_index, right.work.operation())
            );
        }
        assert_eq!(first[3].id, all_requests(&plan(7, "a"))[3].id);
    }

    #[test]
    fn requests_are_contiguous_and_cover_all_images_and_operations() {
        let requests = all_requests(&plan(7, "a"));
        let indices: Vec<_> = requests.iter().map(|request| request.index).collect();
        assert_eq!(indices, (0..200).collect::<Vec<_>>());
        let images: BTreeSet<_> = requests.iter().map(|request| request.image_index).collect();
        assert_eq!(images.len(), 8);
        assert_eq!(requests.iter().filter(|request| request.work.operation() == ImageJobKind::Seal).count(), 100);
    }

    #[test]
    fn only_suitable_images_are_labeled_and_all_are_sealed() {
        let images_for = |labelable: &[usize], operation| -> BTreeSet<usize> {
            let requests = all_requests(&LoadTestPlan { labelled: labelable.to_vec(), ..plan(7, "a") });
            let matching = requests.iter().filter(|request| request.work.operation() == operation);
            matching.map(|request| request.image_index).collect()
        };
        assert_eq!(images_for(&[1, 4], ImageJobKind::Label), [1, 4].into());
        assert_eq!(images_for(&[1, 4], ImageJobKind::Seal), (0..8).collect());
        assert_eq!(images_for(&[], ImageJobKind::Label), [].into());
    }

    #[test]
    fn every_client_alternates_and_every_image_gets_both_operations() {
        for clients in 1..=6 {
            for images in 1..=4 {
                let plan = LoadTestPlan {
                    clients,
                    requests_each: 100,
                    images,
                    labelled: (0..images).collect(),
                    ..plan(7, "a")
                };
                let is_seal = |request: &PlannedRequest| request.work.operation() == ImageJobKind::Seal;
                let requests = all_requests(&plan);
                for (request, next_of_client) in requests.iter().zip(&requests[clients as usize..]) {
                    assert_ne!(is_seal(request), is_seal(next_of_client), "{clients} clients");
                }
                let jobs: BTreeSet<_> =
                    requests.iter().map(|request| (request.image_index, is_seal(request))).collect();
                assert_eq!(jobs.len(), 2 * images, "{clients} clients, {images} images");
            }
        }
    }
}
