//! A board that does not refresh itself. The test supplies the other machines' posts.

use image_cloud_client::ClientSettings;

use super::*;

impl Board {
    /// Returns the board of machine 1.
    pub fn unconnected(url: &str) -> Arc<Board> {
        Arc::new(Board {
            id: 1,
            name: "own".to_owned(),
            state: Mutex::default(),
            team: String::new(),
            cluster: Cluster::new(ClientSettings::new(vec![url.parse().unwrap()], 0)).unwrap(),
            urls: vec![url.to_owned()],
        })
    }

    /// Replaces a machine's post. Its age stays at `age_s`, however long the test takes.
    pub fn set_post(&self, id: MachineId, age_s: u64, role: Role) {
        let post = Post { id, is_lead: matches!(role, Role::Lead(_)), role, ..self.next_post() };
        self.state.lock().store_post(MonotonicTime(u64::MAX), post, age_s * 1000);
    }
}
