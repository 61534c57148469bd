//! Finds and loads the certificate revocation lists (CRLs) that apply to an identity.

use net_quic::{Identity, NetError};
use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// The file that `certs --replace` writes.
const CRL_FILE_NAME: &str = "revoked.pem";

/// Adds the lists in the `configured_crl` file, and in every `revoked.pem` beside one of the CA files.
///
/// # Errors
/// If one of these files is unreadable or invalid.
pub(super) fn load(
    identity: Identity,
    configured_crl: Option<&Path>,
    ca_paths: &[&Path],
) -> Result<Identity, NetError> {
    let crl_files = ca_paths.iter().flat_map(|authority| crl_files_beside(authority));
    let mut crls = Vec::new();
    for file in configured_crl.map(Path::to_owned).into_iter().chain(crl_files) {
        for crl in identity.clone().with_crl_file(&file)?.revoked() {
            if !crls.contains(crl) {
                crls.push(crl.clone());
            }
        }
    }
    Ok(identity.revoking(crls))
}

/// The default file, if it is a symbolic link. Only then does a change of it cause a reload: a
/// regular file appears before the new key that belongs with it.
pub(super) fn symlinked_crl_file(ca_path: &Path) -> Option<PathBuf> {
    Some(ca_path.with_file_name(CRL_FILE_NAME)).filter(|file| file.is_symlink())
}

/// The CRL files beside `ca_path` and beside the file that it links to. In a pod, the latter is
/// in the Secret, which may get its first list at any time.
fn crl_files_beside(ca_path: &Path) -> Vec<PathBuf> {
    let target = fs::canonicalize(ca_path).ok();
    let paths = target.as_deref().into_iter().chain([ca_path]);
    paths.filter_map(crl_file_beside).collect()
}

fn crl_file_beside(ca_path: &Path) -> Option<PathBuf> {
    let file = ca_path.with_file_name(CRL_FILE_NAME);
    let is_absent = match (fs::metadata(&file), fs::read_link(&file)) {
        (Ok(_), _) => false,
        (Err(error), _) if error.kind() != ErrorKind::NotFound => false,
        // A dangling link may lead to a disk that is not mounted, and must not be skipped. But the
        // directory from which the CA was read is mounted, and so really has no list.
        (Err(_), Ok(crl_target)) => {
            fs::read_link(ca_path).is_ok_and(|ca_target| ca_target.parent() == crl_target.parent())
        }
        (Err(_), Err(_)) => true,
    };
    (!is_absent).then_some(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_list_is_skipped_only_if_it_is_known_to_be_absent() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let root = directory.path().canonicalize()?;
        let (authority, crl_path) = (root.join("ca.pem"), root.join(CRL_FILE_NAME));
        fs::create_dir(root.join("secret"))?;
        fs::write(root.join("secret/ca.pem"), "")?;
        symlink("secret/ca.pem", &authority)?;
        assert!(crl_files_beside(&authority).is_empty());
        for (target, expected_count) in [("secret/revoked.pem", 0), ("unmounted/revoked.pem", 1)] {
            symlink(target, &crl_path)?;
            assert_eq!(crl_files_beside(&authority).len(), expected_count, "{target}");
            fs::remove_file(&crl_path)?;
        }
        // An older list on the volume does not hide the Secret's.
        let crl_files = [root.join("secret/revoked.pem"), crl_path];
        crl_files.iter().try_for_each(|file| fs::write(file, ""))?;
        assert_eq!(crl_files_beside(&authority), crl_files);
        Ok(())
    }
}
