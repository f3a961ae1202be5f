//! Lets tests read a hidden progress bar.

impl super::ProgressDisplay {
    pub(crate) fn position_and_message(&self) -> (u64, String) {
        (self.bar.position(), self.bar.message())
    }
}
