//! Finds the location in XMP, which is XML. A property is an attribute or an element, and is erased by overwriting it
//! with spaces:
//!
//! ```text
//! <rdf:RDF><rdf:Description exif:GPSLatitude="48,51.5N"><photoshop:City>Paris</photoshop:City>…
//! ```
//!
//! Only a property's name counts, and not its namespace, because manufacturers repeat the location in their own.

use memchr::{memchr, memchr_iter, memmem};
use xmlparser::{ElementEnd, Token, Tokenizer};

use super::findings::Findings;

const START: &[u8] = b"<rdf:RDF";
const END: &[u8] = b"</rdf:RDF>";

/// Property names, in lowercase.
const PLACES: [&str; 13] = [
    "city",
    "state",
    "provincestate",
    "country",
    "countrycode",
    "countryname",
    "locationcreated",
    "locationshown",
    "cellid",
    "location",
    "sublocation",
    "shotlocation",
    "dctermslocation",
];
/// Some drones misspell the longitude.
const PLACE_SUFFIXES: [&str; 5] = ["latitude", "longitude", "longtitude", "gpscoordinates", "targetlat"];
/// These are no location by themselves, but add to one.
const DETAILS: [&str; 6] = ["absolutealtitude", "targetlon", "mcc", "mnc", "lac", "cgi"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Place,
    Detail,
}

fn classify(name: &[u8]) -> Option<Kind> {
    let is_name = |known: &&str| name.eq_ignore_ascii_case(known.as_bytes());
    let is_suffix =
        |known: &&str| name[name.len().saturating_sub(known.len())..].eq_ignore_ascii_case(known.as_bytes());
    let is_about_gps = name.get(..3).is_some_and(|start| start.eq_ignore_ascii_case(b"gps"));
    if PLACES.iter().any(is_name) || PLACE_SUFFIXES.iter().any(is_suffix) {
        Some(Kind::Place)
    } else if is_about_gps || DETAILS.iter().any(is_name) {
        Some(Kind::Detail)
    } else {
        None
    }
}

/// Classifies each word that follows a colon. This finds all properties without parsing, and perhaps more.
fn mentions(xmp: &[u8]) -> impl Iterator<Item = Kind> {
    memchr_iter(b':', xmp).filter_map(|colon| {
        let mut words = xmp[colon + 1..].split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        classify(words.next()?)
    })
}

/// Scans the XMP anywhere in a file.
pub fn search(file: &[u8], findings: &mut Findings) {
    let mut position = 0;
    while let Some(offset) = memmem::find(&file[position..], START) {
        let start = position + offset;
        // Text has no zeros, so they end XMP that lacks its closing tag.
        let rest = &file[start..];
        let text = &rest[..memchr(0, rest).unwrap_or(rest.len())];
        if findings.spend(text.len()).is_none() {
            return;
        }
        position = start + memmem::find(text, END).map_or(text.len(), |end| end + END.len());
        findings.scan_range(file, start..position, scan);
    }
}

/// Looks for a location in XMP that cannot be patched in place. It may be in UTF-16, where every other byte is zero.
pub fn detect(xmp: &[u8], findings: &mut Findings) {
    if memchr(0, xmp).is_none() {
        return findings.detect(xmp, search);
    }
    let narrow: Vec<u8> = xmp.iter().copied().filter(|byte| *byte != 0).collect();
    findings.detect(&narrow, search);
}

fn scan(xmp: &[u8], findings: &mut Findings) {
    // Parsing is slow, and XMP can hold whole images.
    if mentions(xmp).next().is_none() {
        return;
    }
    // Programs write any encoding here. Only the ASCII markup matters, and positions must stay the same.
    let to_ascii = |&byte: &u8| if byte.is_ascii() { char::from(byte.max(b' ')) } else { 'x' };
    let text: String = xmp.iter().map(to_ascii).collect();
    let mut tokens = Tokenizer::from_fragment(&text, 0..text.len());
    let mut parsed_bytes = 0;
    while let Some(Ok(token)) = tokens.next() {
        if findings.spend(size_of::<Token<'_>>()).is_none() {
            return;
        }
        let Some(kind) = property_kind(token) else {
            parsed_bytes = token.span().end();
            continue;
        };
        let Some(Property { end, has_value }) = read_property(token, &mut tokens) else { break };
        parsed_bytes = end;
        if kind == Kind::Place && has_value {
            findings.note_location();
        }
        findings.fill(token.span().start()..end, b' ');
    }

    // What follows a syntax error cannot be patched.
    if mentions(&xmp[parsed_bytes..]).any(|kind| kind == Kind::Place) {
        findings.note_location();
    }
}

/// Returns `None` unless the token starts a property to erase.
fn property_kind(token: Token<'_>) -> Option<Kind> {
    match token {
        Token::Attribute { prefix, .. } if prefix == "xmlns" => None,
        Token::Attribute { local, .. } | Token::ElementStart { local, .. } => classify(local.as_bytes()),
        _ => None,
    }
}

struct Property {
    end: usize,
    has_value: bool,
}

/// Reads the rest of the property that `token` starts. Returns `None` after a syntax error.
fn read_property<'a>(mut token: Token<'a>, tokens: &mut Tokenizer<'a>) -> Option<Property> {
    let mut depth = 0;
    let mut has_value = false;
    loop {
        match token {
            Token::ElementStart { .. } => depth += 1,
            Token::ElementEnd { end: ElementEnd::Close(..) | ElementEnd::Empty, .. } => depth -= 1,
            Token::Attribute { prefix, .. } if matches!(&*prefix, "rdf" | "xml" | "xmlns") => {}
            Token::Attribute { value, .. } | Token::Text { text: value } | Token::Cdata { text: value, .. } => {
                has_value |= is_value(&value);
            }
            _ => {}
        }
        if depth == 0 {
            return Some(Property { end: token.span().end(), has_value });
        }
        token = tokens.next()?.ok()?;
    }
}

/// A drone without a satellite fix writes a coordinate such as `+0.000000`.
fn is_value(text: &str) -> bool {
    text.chars().any(|letter| letter.is_ascii_alphanumeric() && letter != '0')
}
