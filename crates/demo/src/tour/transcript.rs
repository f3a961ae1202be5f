//! Tour narration: prints each step's text and images as it runs, and writes them to an HTML page at the end.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use image_cloud_base::output::print_result;

use crate::console::terminal;
use crate::format::wrap_text;
use crate::render::html::escape;

const STYLE: &str = include_str!("tour.css");
const PAGE_FILE_NAME: &str = "index.html";

/// Prints and records the tour's steps.
#[derive(Debug)]
pub struct TourNarrator {
    directory: PathBuf,
    steps: Vec<TourStep>,
    image_count: usize,
}

#[derive(Debug)]
struct TourStep {
    title: String,
    paragraphs: Vec<String>,
    images: Vec<CaptionedImage>,
}

#[derive(Debug)]
struct CaptionedImage {
    file: String,
    caption: String,
}

impl TourNarrator {
    /// Creates a narrator that writes its images and page to `directory`.
    pub fn new(directory: &Path) -> TourNarrator {
        TourNarrator { directory: directory.to_owned(), steps: Vec::new(), image_count: 0 }
    }

    pub fn start_step(&mut self, title: &str) {
        self.steps.push(TourStep { title: title.to_owned(), paragraphs: Vec::new(), images: Vec::new() });
        print_result(&format!("\n{}. {title}\n", self.steps.len()));
    }

    /// Prints a paragraph and appends it to the current step.
    pub fn add_paragraph(&mut self, text: impl Into<String>) {
        let text = text.into();
        print_result(&(wrap_text("   ", &text, terminal::columns()) + "\n"));
        if let Some(step) = self.steps.last_mut() {
            step.paragraphs.push(text);
        }
    }

    /// Saves an image for the current step. The file name is prefixed with a sequence number.
    pub fn add_image(&mut self, name: &str, bytes: &[u8], caption: &str) -> Result<()> {
        self.image_count += 1;
        let file = format!("{}-{name}", self.image_count);
        let path = self.directory.join(&file);
        fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
        print_result(&format!("   image {}: {caption}\n", path.display()));
        if let Some(step) = self.steps.last_mut() {
            step.images.push(CaptionedImage { file, caption: caption.to_owned() });
        }
        Ok(())
    }

    /// Returns the current step's number and title, for error context.
    pub fn describe_current_step(&self) -> String {
        match self.steps.last() {
            Some(step) => format!("step {} ({})", self.steps.len(), step.title),
            None => "before the first step".to_owned(),
        }
    }

    /// Writes the HTML page and returns its path. If the tour failed, the page shows `failure` as the reason.
    pub fn finish(&self, failure: Option<&str>) -> Result<PathBuf> {
        let path = self.directory.join(PAGE_FILE_NAME);
        fs::write(&path, self.render_page(failure)).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    fn render_page(&self, failure: Option<&str>) -> String {
        let mut steps_html = String::new();
        for step in &self.steps {
            // Writing to a String never fails.
            let _ = write!(steps_html, "<li>\n<h2>{}</h2>\n", escape(&step.title));
            for paragraph in &step.paragraphs {
                let _ = writeln!(steps_html, "<p>{}</p>", escape(paragraph));
            }
            for CaptionedImage { file, caption } in &step.images {
                let file = escape(file);
                let caption = escape(caption);
                let _ = writeln!(
                    steps_html,
                    "<figure><a href=\"{file}\"><img src=\"{file}\" alt=\"{caption}\"></a>\
                     <figcaption>{caption} <code>{file}</code></figcaption></figure>"
                );
            }
            steps_html.push_str("</li>\n");
        }
        let failure_html = match failure {
            Some(reason) => format!("<p class=\"broke\">The tour failed here: {}</p>\n", escape(reason)),
            None => String::new(),
        };
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
             content=\"width=device-width, initial-scale=1\">\n<meta name=\"color-scheme\" content=\"light dark\">\n\
             <title>Image Cloud: the tour</title>\n<style>\n{STYLE}</style>\n</head>\n<body>\n<main>\n<h1>One photo, \
             three recipients and a node failure</h1>\n<ol>\n{steps_html}</ol>\n{failure_html}\
             </main>\n</body>\n</html>\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_lists_steps_in_order_with_escaped_text_and_numbered_images() {
        let directory = tempfile::tempdir().unwrap();
        let mut narrator = TourNarrator::new(directory.path());
        narrator.start_step("Alice seals");
        narrator.add_paragraph("bob gets 3 views & carol <1>");
        narrator.add_image("photo.jpg", b"photo", "the original").unwrap();
        narrator.start_step("Bob opens");
        narrator.add_image("bob.jpg", b"bob", "what bob sees").unwrap();
        assert_eq!(narrator.describe_current_step(), "step 2 (Bob opens)");
        assert_eq!(fs::read(directory.path().join("2-bob.jpg")).unwrap(), b"bob");
        let path = narrator.finish(Some("no <response>")).unwrap();
        let page = fs::read_to_string(path).unwrap();
        let positions =
            ["Alice seals", "bob gets 3 views &amp; carol &lt;1&gt;", "src=\"1-photo.jpg\"", "src=\"2-bob.jpg\""]
                .map(|fragment| page.find(fragment).unwrap_or_else(|| panic!("{fragment} is missing from {page}")));
        assert!(positions.is_sorted());
        assert!(page.contains("failed here: no &lt;response&gt;"));
        assert!(!page.contains("http") && !page.contains("<script"), "the page must not use the network or scripts");
    }
}
