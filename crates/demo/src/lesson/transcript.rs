//! A lesson as data: its steps, the answers of the nodes, and the verdicts. The terminal and the page get each piece as soon as it exists.

use image_cloud_client::web::dashboard::lesson_panel::Board;
use serde::Serialize;

use super::catalog::Lesson;

/// One step of a lesson.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Step {
    /// The event of this step in a few words.
    pub title: &'static str,
    /// The experiment, and why it should end as promised.
    pub done: String,
    /// The result that the reader should see. Otherwise the lesson's promise is broken.
    pub watch_for: &'static str,
    /// Commands with which readers can do the same in a cluster of their own.
    pub by_hand: Vec<String>,
    /// The answers of the nodes.
    pub seen: Vec<String>,
    /// The verdict that follows from the answers. `None` while the step goes on.
    pub verdict: Option<Verdict>,
}

/// Whether a step showed what it should.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The expected result was seen. The text gives it, with numbers.
    Kept(String),
    /// Another result was seen. The text gives it.
    Broken(String),
}

/// The latest change in the last step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// The step has begun.
    Begun,
    /// A node has answered.
    Seen,
    /// The verdict is there.
    Judged,
}

/// A lesson up to its present step.
#[derive(Serialize)]
pub struct Notes {
    pub lesson: Lesson,
    /// The promise that the lesson puts to the test.
    promise: &'static str,
    /// The steps so far. The last one is the present one.
    pub steps: Vec<Step>,
    #[serde(skip)]
    tell: fn(&Notes, News),
    #[serde(skip)]
    board: Option<Board>,
}

impl Notes {
    /// Prepares a lesson. `tell` prints each piece of news. With a `board`, the page shows the lesson too, and its reader starts each step.
    pub fn new(lesson: Lesson, tell: fn(&Notes, News), board: Option<Board>) -> Notes {
        Notes { lesson, promise: lesson.promise(), steps: Vec::new(), tell, board }
    }

    /// Passes the news on to the terminal and the page.
    fn publish(&self, news: News) {
        (self.tell)(self, news);
        if let Some(board) = &self.board {
            board.show(self);
        }
    }

    /// Announces the next step. With a page, waits until its reader begins the step.
    pub async fn begin(&mut self, step: Step) {
        self.steps.push(step);
        self.publish(News::Begun);
        self.wait("Do it").await;
    }

    /// Waits until the page's reader presses the button with this text. Without a page, returns at once.
    pub async fn wait(&self, button: &'static str) {
        if let Some(board) = &self.board {
            board.wait(button).await;
        }
    }

    /// Adds an answer of the nodes to the step.
    pub fn saw(&mut self, text: impl Into<String>) {
        if let Some(step) = self.steps.last_mut() {
            step.seen.push(text.into());
            self.publish(News::Seen);
        }
    }

    /// Ends the step with the verdict that it showed what it should.
    pub fn kept(&mut self, text: impl Into<String>) {
        self.judge(Verdict::Kept(text.into()));
    }

    /// Ends the step with the verdict that it showed something else.
    pub fn broken(&mut self, text: impl Into<String>) {
        self.judge(Verdict::Broken(text.into()));
    }

    fn judge(&mut self, verdict: Verdict) {
        if let Some(step) = self.steps.last_mut() {
            step.verdict = Some(verdict);
            self.publish(News::Judged);
        }
    }

    /// Whether every step showed what it should.
    pub fn is_kept(&self) -> bool {
        !self.steps.is_empty() && self.steps.iter().all(|step| matches!(step.verdict, Some(Verdict::Kept(_))))
    }
}
