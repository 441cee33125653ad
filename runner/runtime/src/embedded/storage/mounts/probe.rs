//! Checks what the host supports, by mounting a small root file system in the same way as a sandbox's.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, openat};

use super::{Attached, DataLayers, Mounter, RootOptions, idmapped, open_dir};
use crate::embedded::storage::layers::indexed::redirect;
use crate::embedded::storage::volumes::create_user_namespace;

const CONTENT: &str = "content";

impl Mounter {
    /// Checks that this host supports ID-mapped overlay layers, also on the file system of `layers_dir`.
    pub(crate) fn probe(&self, layers_dir: &Path, root_id: u32) -> io::Result<()> {
        idmapped(layers_dir, 0, root_only_namespace(root_id)?.as_fd())?;
        let scratch = self.create_probe_dirs()?;
        self.mount_probe(&scratch.root, &DataLayers::default(), root_id).map(drop)
    }

    /// Checks that a stub can be read and copied up through nested overlays. `with_gate` adds a gate to the data-only layer
    /// that has the stub's object.
    pub(crate) fn probe_data_layers(
        &self,
        root_id: u32,
        with_gate: impl FnOnce(OwnedFd) -> io::Result<DataLayers>,
    ) -> io::Result<()> {
        if !self.indexed_layers {
            return Err(io::Error::other("the kernel is too old"));
        }
        let scratch = self.create_probe_dirs()?;
        fs::write(scratch.root.join("data/key/0"), CONTENT)?;
        let stub = File::create(scratch.root.join("layer/stub"))?;
        stub.set_len(CONTENT.len() as u64)?;
        redirect(&stub, "/key/0").map_err(failed_to("create a stub"))?;
        let data = with_gate(open_dir(CWD, scratch.root.join("data"))?)
            .map_err(failed_to("start a FUSE process"))?;
        let root =
            self.mount_probe(&scratch.root, &data, root_id).map_err(failed_to("mount nested overlays"))?;
        let read = read_stub(&root, OFlags::RDONLY).map_err(failed_to("read from a data-only layer"))?;
        let copied = read_stub(&root, OFlags::RDWR).map_err(failed_to("copy up from a data-only layer"))?;
        match read == CONTENT && copied == CONTENT {
            true => Ok(()),
            false => Err(io::Error::other("overlayfs ignores data-only layers")),
        }
    }

    fn create_probe_dirs(&self) -> io::Result<Attached> {
        let root = self.scratch.join(format!("probe.{:016x}", rand::random::<u64>()));
        let scratch = Attached { root, mount_points: Vec::new() };
        for dir in ["base", "layer", "data/key", "disk/upper", "disk/work"] {
            fs::create_dir_all(scratch.root.join(dir))?;
        }
        Ok(scratch)
    }

    fn mount_probe(&self, dir: &Path, data: &DataLayers, root_id: u32) -> io::Result<OwnedFd> {
        let user_namespace = root_only_namespace(root_id)?;
        let layers = [dir.join("base"), dir.join("layer")];
        // The unmount would otherwise sync the host's whole file system, which takes long on a busy host.
        let options = RootOptions { is_volatile: true, ..RootOptions::new(true) };
        self.root(&layers, data, &dir.join("disk"), &options, user_namespace.as_fd(), root_id)
    }
}

fn root_only_namespace(root_id: u32) -> io::Result<OwnedFd> {
    create_user_namespace(&format!("0 {root_id} 1\n"))
}

fn read_stub(root: &OwnedFd, access: OFlags) -> io::Result<String> {
    io::read_to_string(File::from(openat(root, "stub", access | OFlags::CLOEXEC, Mode::empty())?))
}

fn failed_to(action: &'static str) -> impl Fn(io::Error) -> io::Error {
    move |error: io::Error| io::Error::new(error.kind(), format!("cannot {action}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn probe_does_not_sync_the_host() {
        for attach_layers in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let mounter = Mounter::new(dir.path().to_owned(), attach_layers);
            let scratch = mounter.create_probe_dirs().unwrap();

            mounter.mount_probe(&scratch.root, &DataLayers::default(), 1 << 30).unwrap();

            // The kernel leaves this mark on an overlay that it has not synced.
            assert!(scratch.root.join("disk/work/work/incompat/volatile").exists());
        }
    }

    #[test]
    fn kernels_before_6_8_get_no_indexed_layers() {
        let scratch = tempfile::tempdir().unwrap();
        let mounter = |version| Mounter::for_kernel(scratch.path().to_owned(), version);

        for version in [None, Some((5, 19)), Some((6, 1)), Some((6, 7))] {
            let error = mounter(version).probe_data_layers(0, |_| Ok(DataLayers::default())).unwrap_err();
            assert_eq!(error.to_string(), "the kernel is too old");
        }
        for version in [(6, 8), (6, 12), (7, 0)] {
            assert!(mounter(Some(version)).indexed_layers, "{version:?}");
        }
    }
}
