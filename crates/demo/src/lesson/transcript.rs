//! Lesson state: steps, observations and verdicts. Each update is published to the terminal and the page as it happens.

use image_cloud_client::web::dashboard::lesson_panel::Board;
use serde::Serialize;

use super::catalog::Lesson;

/// One step of a lesson.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Step {
    /// Short title.
    pub title: &'static str,
    /// Description of the experiment and why it should succeed.
    pub done: String,
    /// The expected result. Any other result fails the lesson.
    pub watch_for: &'static str,
    /// Commands for reproducing the step manually on another cluster.
    pub by_hand: Vec<String>,
    /// Observed responses from the nodes.
    pub seen: Vec<String>,
    /// `None` while the step is running.
    pub verdict: Option<Verdict>,
}

/// The result of a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Passed. The text describes the observed result.
    Kept(String),
    /// Failed. The text describes the observed result.
    Broken(String),
}

/// A change to the current step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// The step started.
    Begun,
    /// An observation was added.
    Seen,
    /// The verdict was set.
    Judged,
}

/// A lesson's progress so far.
#[derive(Serialize)]
pub struct Notes {
    pub lesson: Lesson,
    /// The guarantee that the lesson tests.
    promise: &'static str,
    /// The steps so far; the last one is current.
    pub steps: Vec<Step>,
    #[serde(skip)]
    tell: fn(&Notes, News),
    #[serde(skip)]
    board: Option<Board>,
}

impl Notes {
    /// Creates empty notes that call `tell` on each update. With a `board`, the page also shows the lesson and the user
    /// starts each step there.
    pub fn new(lesson: Lesson, tell: fn(&Notes, News), board: Option<Board>) -> Notes {
        Notes { lesson, promise: lesson.promise(), steps: Vec::new(), tell, board }
    }

    /// Publishes an update to the terminal and the page.
    fn publish(&self, news: News) {
        (self.tell)(self, news);
        if let Some(board) = &self.board {
            board.show(self);
        }
    }

    /// Announces the next step and, if there is a page, waits for the user to start it.
    pub async fn begin(&mut self, step: Step) {
        self.steps.push(step);
        self.publish(News::Begun);
        self.wait("Do it").await;
    }

    /// Waits for the user to press the button with this label. Returns immediately if there is no page.
    pub async fn wait(&self, button: &'static str) {
        if let Some(board) = &self.board {
            board.wait(button).await;
        }
    }

    /// Adds an observation to the current step.
    pub fn saw(&mut self, text: impl Into<String>) {
        if let Some(step) = self.steps.last_mut() {
            step.seen.push(text.into());
            self.publish(News::Seen);
        }
    }

    /// Marks the current step as passed.
    pub fn kept(&mut self, text: impl Into<String>) {
        self.judge(Verdict::Kept(text.into()));
    }

    /// Marks the current step as failed.
    pub fn broken(&mut self, text: impl Into<String>) {
        self.judge(Verdict::Broken(text.into()));
    }

    fn judge(&mut self, verdict: Verdict) {
        if let Some(step) = self.steps.last_mut() {
            step.verdict = Some(verdict);
            self.publish(News::Judged);
        }
    }

    /// Returns whether there is at least one step and all steps passed.
    pub fn is_kept(&self) -> bool {
        !self.steps.is_empty() && self.steps.iter().all(|step| matches!(step.verdict, Some(Verdict::Kept(_))))
    }
}
