//! The lesson panel of the live page, with the button that advances the lesson. A lesson is a guided
//! demonstration.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::Notify;

/// The label of the final button. The page uses it to detect that the process is about to exit.
pub const END_LABEL: &str = "End";

/// State shared between a lesson and the page. Clones refer to the same panel.
#[derive(Clone, Debug, Default)]
pub struct LessonPanel(Arc<LessonPanelInner>);

#[derive(Debug, Default)]
struct LessonPanelInner {
    state: Mutex<LessonPanelState>,
    pressed: Notify,
}

/// The panel's contents, as sent to the page.
#[derive(Clone, Debug, Default, Serialize)]
pub struct LessonPanelState {
    /// The lesson, or `None` on pages without one.
    pub lesson: Option<Value>,
    /// The label of the continue button, or `None` if the lesson is not waiting.
    pub go_on: Option<&'static str>,
}

impl LessonPanel {
    /// Publishes the lesson's current state.
    pub fn show(&self, lesson: &impl Serialize) {
        let mut state = self.0.state.lock();
        state.lesson = serde_json::to_value(lesson).ok();
    }

    /// Shows a button with the given label and waits for the user to press it.
    pub async fn wait(&self, label: &'static str) {
        self.0.state.lock().go_on = Some(label);
        self.0.pressed.notified().await;
    }

    /// Presses the button if one is shown. Repeated clicks are ignored.
    pub(crate) fn press(&self) {
        let mut state = self.0.state.lock();
        let is_button_shown = state.go_on.is_some();
        if is_button_shown {
            state.go_on = None;
            self.0.pressed.notify_one();
        }
    }

    pub fn snapshot(&self) -> LessonPanelState {
        self.0.state.lock().clone()
    }
}
