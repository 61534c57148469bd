//! `consensus-node certs DIR --replace ca` and the following steps: rotates a cluster's CA.
//!
//! | step | `ca.pem` holds | certificates are issued by |
//! |---|---|---|
//! | `--replace ca` | the old CA and the new one | the old CA |
//! | `--renew` | both | the new CA |
//! | `--drop-old-ca` | the new CA | the new CA |
//!
//! Every node and client must load the result of a step before the next begins, so that none ever
//! sees a certificate that it does not trust.
//!
//! The first step can be repeated if it was interrupted. It creates yet another CA only if `ca.key`
//! is gone, so a repetition never confronts nodes with an unknown CA. An operator whose new key has
//! leaked too deletes that file first. After the second step, the first changes nothing and asks
//! which of these two cases is meant.

use super::{Listing, RELOAD_HINT, lock_directory, replace::certificates_in};
use crate::{
    exit_status::{DONE, refusal, refused},
    quoted::quoted,
};
use net_quic::{ClusterCa, NetError};
use std::path::Path;

/// Creates the new CA.
///
/// # Errors
/// A refusal if there is no old CA, the new CA has already issued certificates or its key is
/// unreadable, or a file cannot be written.
pub(super) fn replace(directory: &Path) -> anyhow::Result<u8> {
    let ca_path = directory.join("ca.pem");
    let count_authorities =
        || certificates_in(&ca_path).map_or(0, |certificates| certificates.len());
    let ca_count_before = count_authorities();
    let key_file = directory.join("ca.key");
    let key_path = key_file.display();
    let authority = ClusterCa::replace(directory).map_err(|error| {
        let is_key_unusable = is_about_key(&error, &key_file);
        let error = refused(error);
        match ca_count_before > 1 && is_key_unusable {
            true => refusal(format!(
                "{error}. If the key of the new CA is lost or has leaked, delete {key_path} and repeat \
                 this command"
            )),
            false => error,
        }
    })?;
    let ca_count_after = count_authorities();
    let is_resumed = ca_count_after == ca_count_before;
    let leak_hint = format!("If its key has leaked too, delete {key_path} and repeat this command");
    if is_resumed && has_issued_any(&authority, directory) {
        return Err(refusal(format!(
            "nothing was changed: the new CA from an earlier `--replace ca` has already issued \
             certificates. If a later step was interrupted, continue with {} once all nodes and \
             clients have loaded ca.pem. {leak_hint}",
            command_line(directory, "--renew")
        )));
    }
    crate::output::showln!("authorities  {}", ca_path.display());
    if is_resumed {
        crate::output::eshowln!(
            "resuming with the new CA from an earlier `--replace ca`. {leak_hint}"
        );
    }
    let (old_cas_phrase, copy_again_note) = match ca_count_after {
        0..=2 => ("the old CA", ""),
        _ => ("the earlier CAs", ", even if you have copied it before"),
    };
    crate::output::eshowln!(
        "{} contains {old_cas_phrase} and the new one. Copy it to all nodes and clients{copy_again_note}. {RELOAD_HINT}. \
         Once all have loaded it, run {}",
        ca_path.display(),
        command_line(directory, "--renew")
    );
    Ok(DONE)
}

/// Whether `error` reports a problem with the private key in `key_file`.
fn is_about_key(error: &NetError, key_file: &Path) -> bool {
    match error {
        NetError::File { file, .. }
        | NetError::Pem { file, .. }
        | NetError::PemBlock { file, .. }
        | NetError::KeyExposed { file, .. }
        | NetError::OtherKey { key: file, .. } => file == key_file,
        _ => false,
    }
}

/// Whether this CA has issued any certificate in the directory.
fn has_issued_any(authority: &ClusterCa, directory: &Path) -> bool {
    // Listing fails if there are no certificates.
    let listing = Listing::of(directory).ok();
    let files = listing.map(|listing| [listing.with_keys, listing.without_keys].concat());
    files.into_iter().flatten().any(|file| {
        // An unreadable file may belong to another program.
        let chain = certificates_in(&file).unwrap_or_default();
        let leaf = chain.first().map(|der| der[..].into());
        leaf.is_some_and(|leaf| authority.has_issued(&leaf))
    })
}

/// Prints the last step if a CA rotation is in progress.
///
/// # Errors
/// A refusal if `ca.pem` cannot be read.
pub(super) fn print_next_rotation_step(directory: &Path) -> anyhow::Result<()> {
    let trusted_cas = certificates_in(&directory.join("ca.pem")).map_err(refused)?;
    if trusted_cas.len() > 1 {
        crate::output::eshowln!(
            "ca.pem still contains another CA. Once all nodes and clients use these certificates, \
             run {}",
            command_line(directory, "--drop-old-ca")
        );
    }
    Ok(())
}

/// Removes all CAs but the newest.
///
/// # Errors
/// A refusal if a certificate is still from another CA, or a file cannot be written.
pub(super) fn drop_old(directory: &Path) -> anyhow::Result<u8> {
    let _lock = lock_directory(directory);
    let authority = ClusterCa::load(directory).map_err(refused)?;
    let listing = Listing::of(directory)?;
    let files_with_keys = listing.with_keys.iter().map(|file| (file, ""));
    let files_without_keys = listing.without_keys.iter().map(|file| {
        let first_step =
            "copy its key here, or remove the certificate if it is no longer used; then ";
        (file, first_step)
    });
    for (file, first_step) in files_with_keys.chain(files_without_keys) {
        let chain = certificates_in(file).map_err(refused)?;
        let leaf = chain.first().map(|der| der[..].into());
        if !leaf.is_some_and(|leaf| authority.has_issued(&leaf)) {
            return Err(refusal(format!(
                "the certificate in {} was issued by the old CA and would be rejected: first \
                 {first_step}{}, and copy the new certificates to their machines",
                file.display(),
                command_line(directory, "--renew")
            )));
        }
    }
    authority.save(directory).map_err(refused)?;
    let file = directory.join("ca.pem");
    crate::output::showln!("authority  {}", file.display());
    crate::output::eshowln!(
        "{} now contains only the new CA. Copy it to all nodes and clients, which trust the old \
         one until then. {RELOAD_HINT}",
        file.display()
    );
    Ok(DONE)
}

fn command_line(directory: &Path, flag: &str) -> String {
    let directory = directory.to_string_lossy();
    format!("`{} certs {} {flag}`", crate::program::name(), quoted(&directory))
}
