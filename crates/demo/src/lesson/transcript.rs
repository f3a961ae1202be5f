//! Lesson state: steps, observations and verdicts. Each update is published to the terminal and the page as it happens.

use image_cloud_web::dashboard::lesson_panel::LessonPanel;
use serde::Serialize;

use super::catalog::DemoLesson;

/// One step of a lesson.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LessonStep {
    /// Short title.
    pub title: &'static str,
    /// Description of the experiment and why it should succeed.
    #[serde(rename = "done")]
    pub description: String,
    /// Any other result fails the lesson.
    #[serde(rename = "watch_for")]
    pub expected_result: &'static str,
    /// Commands for reproducing the step manually on another cluster.
    #[serde(rename = "by_hand")]
    pub manual_commands: Vec<String>,
    /// Observed responses from the nodes.
    #[serde(rename = "seen")]
    pub observations: Vec<String>,
    /// `None` while the step is running.
    pub verdict: Option<LessonStepVerdict>,
}

/// The result of a step. The text describes what was observed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum LessonStepVerdict {
    #[serde(rename = "kept")]
    Passed(String),
    #[serde(rename = "broken")]
    Failed(String),
}

/// A change to the current step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LessonStepUpdate {
    /// The step started.
    Started,
    /// An observation was added.
    Observed,
    /// The verdict was set.
    Finished,
}

/// A lesson's progress so far.
#[derive(Serialize)]
pub struct LessonTranscript {
    pub lesson: DemoLesson,
    /// The guarantee that the lesson tests.
    #[serde(rename = "promise")]
    claim: &'static str,
    /// The steps so far; the last one is current.
    pub steps: Vec<LessonStep>,
    #[serde(skip)]
    on_update: fn(&LessonTranscript, LessonStepUpdate),
    #[serde(skip)]
    panel: Option<LessonPanel>,
}

impl LessonTranscript {
    /// Creates an empty transcript that calls `on_update` on each update. With a `panel`, the browser page also shows
    /// the lesson and the user starts each step there.
    pub fn new(
        lesson: DemoLesson,
        on_update: fn(&LessonTranscript, LessonStepUpdate),
        panel: Option<LessonPanel>,
    ) -> LessonTranscript {
        LessonTranscript { lesson, claim: lesson.guarantee(), steps: Vec::new(), on_update, panel }
    }

    /// Publishes an update to the terminal and the page.
    fn publish(&self, update: LessonStepUpdate) {
        (self.on_update)(self, update);
        if let Some(panel) = &self.panel {
            panel.show(self);
        }
    }

    /// Announces the next step and, if there is a page, waits for the user to start it.
    pub async fn start_step(&mut self, step: LessonStep) {
        self.steps.push(step);
        self.publish(LessonStepUpdate::Started);
        self.wait_for_button("Run step").await;
    }

    /// Waits for the user to press the button with this label. Returns immediately if there is no page.
    pub async fn wait_for_button(&self, button: &'static str) {
        if let Some(panel) = &self.panel {
            panel.wait(button).await;
        }
    }

    /// Adds an observation to the current step.
    pub fn observe(&mut self, text: impl Into<String>) {
        if let Some(step) = self.steps.last_mut() {
            step.observations.push(text.into());
            self.publish(LessonStepUpdate::Observed);
        }
    }

    /// Marks the current step as passed.
    pub fn pass(&mut self, text: impl Into<String>) {
        self.set_verdict(LessonStepVerdict::Passed(text.into()));
    }

    /// Marks the current step as failed.
    pub fn fail(&mut self, text: impl Into<String>) {
        self.set_verdict(LessonStepVerdict::Failed(text.into()));
    }

    fn set_verdict(&mut self, verdict: LessonStepVerdict) {
        if let Some(step) = self.steps.last_mut() {
            step.verdict = Some(verdict);
            self.publish(LessonStepUpdate::Finished);
        }
    }

    /// Returns whether there is at least one step and all steps passed.
    pub fn has_passed(&self) -> bool {
        !self.steps.is_empty()
            && self.steps.iter().all(|step| matches!(step.verdict, Some(LessonStepVerdict::Passed(_))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lesson_passes_only_if_every_step_has_passed() {
        let mut transcript = LessonTranscript::new(DemoLesson::Log, |_, _| {}, None);
        assert!(!transcript.has_passed());
        transcript.start_step(LessonStep::default()).await;
        transcript.pass("stored");
        assert!(transcript.has_passed());
        transcript.start_step(LessonStep::default()).await;
        assert!(!transcript.has_passed());
        transcript.fail("lost");
        assert!(!transcript.has_passed());
    }
}
