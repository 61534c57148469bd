//! Reads certificate, key and CRL files as people and tools save them. Either every block is
//! parsed, or the file is rejected with an error that names it.
//!
//! PEM parsers skip anything that they do not recognize as the start of a block. A missing newline
//! in `cat old.pem new.pem`, a byte order mark or an indented line would thus drop a block
//! silently. This module normalizes the text first, and rejects anything outside a block that looks
//! like part of one.

use crate::error::NetError;
use consensus_core::text;
use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

/// A PEM block.
pub(crate) struct Block {
    pub(crate) label: String,
    pub(crate) der: Vec<u8>,
    /// The 1-based line on which the block starts.
    pub(crate) line: usize,
    /// Whether the block is password-protected.
    pub(crate) is_encrypted: bool,
    /// The block's text, including its BEGIN and END lines.
    text: String,
}

/// The parsed content of a file.
pub(crate) enum Content {
    Blocks(Vec<Block>),
    /// A single binary certificate, key or CRL, as Windows exports them.
    Der(Vec<u8>),
}

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

pub(crate) const CERTIFICATE_LABELS: &[&str] = &["CERTIFICATE", "X509 CERTIFICATE"];
pub(crate) const CRL_LABELS: &[&str] = &["X509 CRL"];
/// Labels that are ignored in any file, because people keep everything in one.
const IGNORED_LABELS: &[&str] = &["EC PARAMETERS", "DH PARAMETERS", "PUBLIC KEY"];

/// Returns the line number and DER of every block in `file` whose label is in `labels`. `description`
/// describes the expected content for error messages.
///
/// # Errors
/// As [`read()`], or if the file has no wanted block or has an unsupported one.
pub(crate) fn read_matching_blocks(
    file: &Path,
    labels: &[&str],
    description: &'static str,
) -> Result<Vec<(usize, Vec<u8>)>, NetError> {
    let blocks = match read(file)? {
        Content::Der(der) => return Ok(vec![(1, der)]),
        Content::Blocks(blocks) => blocks,
    };
    let mut matching_blocks = Vec::new();
    for block in blocks {
        let label = &block.label[..];
        let is_known = [CERTIFICATE_LABELS, CRL_LABELS, IGNORED_LABELS]
            .iter()
            .any(|known_labels| known_labels.contains(&label));
        if labels.contains(&label) {
            matching_blocks.push((block.line, block.der));
        } else if !is_known && !label.ends_with("PRIVATE KEY") {
            let problem =
                format!("a block of {label} cannot be read here, write it as {}", labels[0]);
            return Err(error_at_line(file, block.line, problem));
        }
    }
    if matching_blocks.is_empty() {
        let file = file.to_owned();
        return Err(NetError::Pem { file, what: description });
    }
    Ok(matching_blocks)
}

/// Returns the text of all blocks in `file` except its first certificate, and whether they include
/// a private key.
///
/// # Errors
/// As [`read()`].
pub(crate) fn blocks_except_first_certificate(file: &Path) -> Result<(String, bool), NetError> {
    let mut blocks = match read(file)? {
        Content::Der(_) => Vec::new(),
        Content::Blocks(blocks) => blocks,
    };
    let is_certificate = |block: &Block| CERTIFICATE_LABELS.contains(&&block.label[..]);
    if let Some(first_position) = blocks.iter().position(is_certificate) {
        blocks.remove(first_position);
    }
    let has_key = blocks.iter().any(|block| block.label.ends_with("PRIVATE KEY"));
    let text = blocks.iter().map(|block| format!("{}\n", block.text));
    Ok((text.collect(), has_key))
}

pub(crate) fn error_at_line(file: &Path, line: usize, problem: impl Into<String>) -> NetError {
    NetError::PemBlock { file: file.to_owned(), line, problem: problem.into() }
}

/// Whether an optional file exists. A dangling symlink, such as one to an unmounted disk, counts as
/// existing: its content is unreadable, not absent, and must not be skipped.
pub(crate) fn entry_exists(file: &Path) -> bool {
    let metadata = file.symlink_metadata();
    !metadata.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Builds the error for a file that could not be read.
pub(crate) fn read_error(file: &Path, source: io::Error) -> NetError {
    NetError::File {
        what: "read",
        file: file.to_owned(),
        // For a dangling symlink the OS reports "not found", although the directory lists the name.
        source: match fs::read_link(file) {
            Ok(target) if source.kind() == ErrorKind::NotFound => io::Error::other(format!(
                "it links to {}, which is not there: mount its disk",
                target.display()
            )),
            _ => source,
        },
    }
}

/// Reads and parses a whole file.
///
/// # Errors
/// If the file cannot be read or contains an incomplete block.
pub(crate) fn read(file: &Path) -> Result<Content, NetError> {
    let bytes = fs::read(file).map_err(|source| read_error(file, source))?;
    // DER starts with an ASN.1 SEQUENCE tag, 0x30, which is also ASCII `0`. Tell it from text by
    // the next bytes: a long-form length, or (for small keys) a short-form length that matches the
    // file size, followed by an INTEGER tag.
    let is_der = match bytes[..] {
        [0x30, 0x80..=0xff, ..] => true,
        [0x30, length, 0x02, ..] => usize::from(length) == bytes.len() - 2,
        _ => false,
    };
    if is_der {
        return Ok(Content::Der(bytes));
    }
    let blocks = parse_blocks(&normalize(&bytes));
    blocks.map(Content::Blocks).map_err(|(line, problem)| error_at_line(file, line, problem))
}

/// Decodes the text, strips byte order marks and normalizes line endings to `\n`. Comments between
/// blocks may be in any encoding.
fn normalize(bytes: &[u8]) -> String {
    let text = text::decode(bytes).unwrap_or_else(|_| {
        let text = String::from_utf8_lossy(bytes).replace("\r\n", "\n");
        text.replace('\r', "\n")
    });
    text.replace('\u{feff}', "")
}

/// Splits text into blocks. An error holds the line number and the problem.
fn parse_blocks(text: &str) -> Result<Vec<Block>, (usize, String)> {
    let mut blocks = Vec::new();
    let mut rest = text;
    let line_of = |rest: &str| text[..text.len() - rest.len()].matches('\n').count() + 1;
    while let Some(offset) = rest.find(BEGIN) {
        check_between_blocks(&rest[..offset])
            .map_err(|(line_offset, reason)| (line_of(rest) + line_offset, reason))?;
        let block = &rest[offset..];
        let line = line_of(block);
        let unterminated_error =
            |label: &str| (line, format!("a block of {label} begins here and has no end"));
        let (label, body) = block[BEGIN.len()..]
            .split_once(DASHES)
            .filter(|(label, _)| !label.contains('\n'))
            .ok_or_else(|| unterminated_error("something"))?;
        let (body, after_block) = body.split_once(END).ok_or_else(|| unterminated_error(label))?;
        if body.contains(BEGIN) {
            return Err(unterminated_error(label));
        }
        let after_block = after_block
            .strip_prefix(label)
            .and_then(|after_block| after_block.strip_prefix(DASHES))
            .ok_or_else(|| (line, format!("a block of {label} has the end of another")))?;
        let decoded_block = decode(label, body).map_err(|reason| (line, reason))?;
        blocks.push(Block {
            line,
            text: block[..block.len() - after_block.len()].to_owned(),
            ..decoded_block
        });
        rest = after_block;
    }
    check_between_blocks(rest)
        .map_err(|(line_offset, reason)| (line_of(rest) + line_offset, reason))?;
    Ok(blocks)
}

/// Checks the text between blocks, where comments are allowed but block fragments are not. An error
/// holds the line offset within `text`.
fn check_between_blocks(text: &str) -> Result<(), (usize, String)> {
    for (line_offset, line) in text.lines().enumerate() {
        let trimmed = line.trim();
        let is_marker =
            trimmed.contains("--") && (trimmed.contains("BEGIN") || trimmed.contains("END"));
        if is_marker {
            let description = "the beginning of a block is missing or misspelt";
            return Err((
                line_offset,
                format!("{description}: it is `-----BEGIN CERTIFICATE-----`"),
            ));
        }
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
        if trimmed.len() >= 60 && trimmed.bytes().all(is_base64) {
            return Err((line_offset, "these lines belong to no block".to_owned()));
        }
    }
    Ok(())
}

fn decode(label: &str, body: &str) -> Result<Block, String> {
    let is_header = |line: &&str| line.contains(':');
    let is_encrypted = body.lines().filter(is_header).any(|line| line.contains("ENCRYPTED"));
    let base64_text = body.lines().filter(|line| !is_header(line));
    let base64_text: String =
        base64_text.flat_map(str::chars).filter(|c| !c.is_whitespace()).collect();
    let block = Block {
        label: label.to_owned(),
        der: Vec::new(),
        line: 0,
        is_encrypted: is_encrypted || label.starts_with("ENCRYPTED"),
        text: String::new(),
    };
    if block.is_encrypted {
        return Ok(block);
    }
    let canonical_pem = format!("{BEGIN}{label}{DASHES}\n{base64_text}\n{END}{label}{DASHES}\n");
    match pem::parse(canonical_pem) {
        Ok(parsed) if !parsed.contents().is_empty() => {
            Ok(Block { der: parsed.into_contents(), ..block })
        }
        _ => Err(format!("the block of {label} that begins here is damaged or cut short")),
    }
}
