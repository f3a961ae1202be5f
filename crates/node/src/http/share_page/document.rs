//! Assembles the share page into one HTML document. Without subresources, the page loads in one round trip, works under
//! any path, and cannot mix the files of two releases during an upgrade.

use std::sync::LazyLock;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

const TEMPLATE: &str = include_str!("page.html");
const STYLES: [&str; 2] = [include_str!("style.css"), include_str!("../../../../base/assets/viewer.css")];

/// The JavaScript modules, which are concatenated into one script without their `import` lines. Therefore each module
/// must come after those that it imports, top-level names must be distinct, and each import must fit on one line.
const MODULES: [&str; 9] = [
    include_str!("../../../../base/assets/viewer.js"),
    include_str!("link.js"),
    include_str!("views.js"),
    include_str!("formats.js"),
    include_str!("elements.js"),
    include_str!("single.js"),
    include_str!("thumbnails.js"),
    include_str!("album.js"),
    include_str!("script.js"),
];

pub(super) struct SharePageDocument {
    pub html: String,
    /// Allows only the page's own code and the images that it decrypts, and forbids framing.
    pub content_security_policy: String,
}

pub(super) static DOCUMENT: LazyLock<SharePageDocument> = LazyLock::new(|| {
    let style = concatenate(&STYLES);
    let script = concatenate(&MODULES);
    let style_hash = sha256_base64(&style);
    let script_hash = sha256_base64(&script);
    SharePageDocument {
        html: TEMPLATE.replacen("{style}", &style, 1).replacen("{script}", &script, 1),
        content_security_policy: format!(
            "default-src 'none'; script-src 'sha256-{script_hash}'; style-src 'sha256-{style_hash}'; connect-src \
             'self'; img-src blob: data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        ),
    }
});

/// Joins files, without their import statements.
fn concatenate(files: &[&str]) -> String {
    let lines = files.iter().flat_map(|file| file.lines());
    lines.filter(|line| !line.starts_with("import ")).collect::<Vec<_>>().join("\n")
}

fn sha256_base64(text: &str) -> String {
    BASE64_STANDARD.encode(digest(&SHA256, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_has_the_hash_of_each_inline_element() {
        for tag in ["script", "style"] {
            let (_, element) = DOCUMENT.html.split_once(&format!("<{tag}")).unwrap();
            let (_attributes, rest) = element.split_once('>').unwrap();
            let (text, _) = rest.split_once(&format!("</{tag}>")).unwrap();
            let directive = format!("{tag}-src 'sha256-{}';", sha256_base64(text));
            assert!(DOCUMENT.content_security_policy.contains(&directive), "{directive}");
        }
    }
}
