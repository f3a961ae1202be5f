//! Keeps a node's key files in step with the keys and retirements of the other members.
//!
//! The operator changes the *supplied* secrets directory, and the node writes its peers' changes there too. If it cannot,
//! as with a read-only mount, it uses a *spare* directory, which then holds the supplied keys plus those changes. The
//! [`RetirementRecord`] is stored beside the keys in use, so nodes that share a directory also share the record.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use image_cloud_base::config::secrets::key_ring::{self, KeyRingDraft};
use image_cloud_base::config::secrets::{
    CLUSTER_KEY_FILE, OLD_KEYS_FILE, RETIREMENTS_FILE, SecretDirectory, SecretsError,
};
use image_cloud_core::secret_sync::retirements::RetirementRecord;
use image_cloud_protocol::id::KeyId;
use image_cloud_protocol::secret_sync::RetirementCounts;
use parking_lot::Mutex;

use super::records::{self, FailureLog};
use crate::state::ClusterKeyFileCache;

/// The record with which the node started following, among its own records. It applies until the first change.
const FIRST_RECORD_FILE: &str = "local-retirements.json";

/// A node's cluster keys, and the rules for changing them.
pub(crate) struct ClusterKeyStore {
    /// The keys in use.
    pub cache: Arc<ClusterKeyFileCache>,
    paths: ClusterKeyPaths,
    is_following: AtomicBool,
    /// Held while the files are compared and written.
    state: Mutex<KeyState>,
}

pub(crate) struct ClusterKeyPaths {
    pub supplied: PathBuf,
    pub spare: PathBuf,
    pub own_records: PathBuf,
}

/// What a member sends: the texts of its two key files, and the retirements that it follows.
pub(crate) struct SharedKeys {
    pub current: String,
    pub old: String,
    pub retirements: RetirementCounts,
}

struct KeyState {
    first_record: Option<RetirementRecord>,
    failures: FailureLog,
}

/// The keys and the record that the node should have, before anything is written.
struct KeyPlan {
    keys: KeyRingDraft,
    record: RetirementRecord,
    /// The record on disk.
    previous_record: RetirementRecord,
    changes_supplied_keys: bool,
    /// The keys in the spare directory, if it is in use.
    spare_keys: Option<KeyRingDraft>,
}

impl ClusterKeyStore {
    pub fn open(cache: Arc<ClusterKeyFileCache>, paths: ClusterKeyPaths) -> ClusterKeyStore {
        let mut failures = FailureLog::default();
        let loaded = records::read(&paths.own_records, FIRST_RECORD_FILE);
        let first_record = failures.check("cannot read the local key retirements", loaded).flatten();
        let is_following = first_record.is_some();
        if is_following && paths.spare.join(RETIREMENTS_FILE).exists() {
            cache.use_directory(&paths.spare);
        }
        let state = Mutex::new(KeyState { first_record, failures });
        ClusterKeyStore { cache, paths, is_following: AtomicBool::new(is_following), state }
    }

    pub fn is_following(&self) -> bool {
        self.is_following.load(Ordering::Relaxed)
    }

    /// Permanently enables the exchange of retirements. Keys that are already retired stay retired only here.
    pub fn start_following(&self) {
        self.is_following.store(true, Ordering::Relaxed);
        self.refresh();
    }

    /// Observes the supplied directory.
    pub fn refresh(&self) {
        if self.is_following() {
            let mut state = self.state.lock();
            let result = self.follow(&mut state, None);
            state.failures.check("cannot update the cluster keys", result);
        }
    }

    /// Returns the keys for another member.
    ///
    /// # Errors
    /// Fails if a file is unreadable.
    pub fn export(&self) -> Result<SharedKeys, SecretsError> {
        let mut state = self.state.lock();
        let mut retirements = RetirementCounts::new();
        if self.is_following() {
            retirements = self.follow(&mut state, None)?.record.counts;
        }
        let (current, old) = key_ring::export(&self.cache.directory())?;
        Ok(SharedKeys { current, old, retirements })
    }

    /// Merges a member's keys into the local ones, and returns the ID of the current key.
    ///
    /// # Errors
    /// Fails if they are not keys of this cluster, or on an I/O error.
    pub fn adopt(&self, peer: &SharedKeys) -> Result<KeyId, SecretsError> {
        if !self.is_following() {
            return key_ring::import(&self.paths.supplied, &peer.current, &peer.old);
        }
        self.follow(&mut self.state.lock(), Some(peer))?;
        Ok(self.cache.current().id())
    }

    /// Brings the files up to date, and returns the plan that it has stored.
    fn follow(&self, state: &mut KeyState, peer: Option<&SharedKeys>) -> Result<KeyPlan, SecretsError> {
        let first_record = self.first_record(state)?;
        // The directory may be read-only, so take the lock only if there is something to write.
        let preview = self.plan(first_record, peer)?;
        let changes_supplied = preview.changes_supplied_keys || preview.record != preview.previous_record;
        if !changes_supplied && preview.spare_keys.is_none() {
            return Ok(preview);
        }

        let plan = match self.store_in_supplied(first_record, peer) {
            Ok(plan) => plan,
            Err(error) => {
                // The supplied directory may have been written in part.
                let plan = self.plan(first_record, peer)?;
                self.store_in_spare(&plan)?;
                if plan.spare_keys.is_none() {
                    log::warn!("keeping the cluster keys in {} from now on: {error}", self.paths.spare.display());
                }
                plan
            }
        };
        log_changes(&plan);
        Ok(plan)
    }

    fn first_record<'a>(&self, state: &'a mut KeyState) -> Result<&'a RetirementRecord, SecretsError> {
        let record = match state.first_record.take() {
            Some(record) => record,
            None => {
                let record = RetirementRecord::new(KeyRingDraft::read(&self.paths.supplied)?.retired());
                let written = records::write(&self.paths.own_records, FIRST_RECORD_FILE, &record);
                state.failures.check("cannot save the local key retirements", written);
                record
            }
        };
        Ok(state.first_record.insert(record))
    }

    fn plan(&self, first_record: &RetirementRecord, peer: Option<&SharedKeys>) -> Result<KeyPlan, SecretsError> {
        let ClusterKeyPaths { supplied, spare, .. } = &self.paths;
        let supplied_keys = KeyRingDraft::read(supplied)?;
        let supplied_record = records::read::<RetirementRecord>(supplied, RETIREMENTS_FILE)?;
        let spare_record = records::read::<RetirementRecord>(spare, RETIREMENTS_FILE)?;
        let spare_keys = if spare_record.is_some() { Some(KeyRingDraft::read(spare)?) } else { None };
        let previous_record = spare_record.as_ref().or(supplied_record.as_ref()).unwrap_or(first_record).clone();

        let mut record = previous_record.clone();
        if let Some(supplied_record) = &supplied_record {
            record.merge(&supplied_record.counts);
        }
        record.observe_files(&supplied_keys.usable(), &supplied_keys.retired());
        let mut peer_keys = None;
        if let Some(peer) = peer {
            record.merge(&peer.retirements);
            peer_keys = Some(KeyRingDraft::parse(&peer.current, &peer.old, supplied)?);
        }

        let mut keys = supplied_keys.clone();
        for other_keys in spare_keys.iter().chain(&peer_keys) {
            keys.merge(other_keys, &record.retired(), &record.reinstated(), supplied)?;
        }
        keys.retire(&record.retired());
        let changes_supplied_keys = !keys.has_same_keys(&supplied_keys);
        Ok(KeyPlan { keys, record, previous_record, changes_supplied_keys, spare_keys })
    }

    fn store_in_supplied(
        &self,
        first_record: &RetirementRecord,
        peer: Option<&SharedKeys>,
    ) -> Result<KeyPlan, SecretsError> {
        let directory = SecretDirectory::open(&self.paths.supplied)?;
        let _lock = directory.lock()?;
        // Plan again under the lock, because another process may have changed the files.
        let mut plan = self.plan(first_record, peer)?;
        if plan.changes_supplied_keys {
            plan.keys.archive_retired_keys(&directory)?;
            plan.keys.write(&directory)?;
        }
        // The record comes last. After a crash, the node takes the new key files for the operator's change, and counts
        // what it was following anyway. In the other order, it would take the old files for the opposite change.
        plan.record.retired_in_files = plan.keys.retired();
        if plan.record != plan.previous_record || plan.spare_keys.is_some() {
            records::write(&self.paths.supplied, RETIREMENTS_FILE, &plan.record)?;
        }

        self.cache.use_directory(&self.paths.supplied);
        if plan.spare_keys.is_some() {
            let spare = SecretDirectory::open(&self.paths.spare)?;
            for name in [RETIREMENTS_FILE, CLUSTER_KEY_FILE, OLD_KEYS_FILE] {
                spare.remove(name)?;
            }
        }
        Ok(plan)
    }

    fn store_in_spare(&self, plan: &KeyPlan) -> Result<(), SecretsError> {
        let has_keys = plan.spare_keys.as_ref().is_some_and(|spare_keys| spare_keys.has_same_keys(&plan.keys));
        if !has_keys {
            plan.keys.write(&SecretDirectory::create(&self.paths.spare)?)?;
        }
        // The record comes last, because it marks the directory as in use.
        if plan.spare_keys.is_none() || plan.record != plan.previous_record {
            records::write(&self.paths.spare, RETIREMENTS_FILE, &plan.record)?;
        }
        self.cache.use_directory(&self.paths.spare);
        Ok(())
    }
}

fn log_changes(plan: &KeyPlan) {
    let retired_before = plan.previous_record.retired();
    let retired_now = plan.record.retired();
    for id in retired_now.difference(&retired_before) {
        log::warn!("cluster key {id} is retired, so its images can no longer be opened");
    }
    for id in retired_before.difference(&retired_now) {
        log::warn!("the retirement of cluster key {id} was undone");
    }
}
