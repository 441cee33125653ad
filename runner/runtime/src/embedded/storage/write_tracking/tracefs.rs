//! A tracefs instance that reports the completed writes of loop devices. It does not affect other users of tracing.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use rustix::fs::{Access, access, major, makedev, minor};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

const HOST_INSTANCES: &str = "/sys/kernel/tracing/instances";
const NAME_PREFIX: &str = "atoll-writes-";
const EVENT: &str = "events/block/block_rq_complete";
/// Per CPU. An event takes about 64 bytes.
const BUFFER_KIB: &str = "1024";
/// A filter must fit into 4 KiB. Above this number, all loop devices are traced.
const FILTERED_DEVICES_MAX: usize = 200;
const LOOP_MAJOR: u32 = 7;
const MINOR_BITS: u32 = 20;
/// More than the kernel formats at once, so each read ends with a whole line.
const READ_BYTES: usize = 128 << 10;
/// Bounds one drain, in case events arrive faster than they are read.
const READS_MAX: usize = 4096;
/// Another runner can remove a new instance before it is opened.
const CREATE_RETRIES: usize = 3;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct WriteEvent {
    pub(super) device: u64,
    pub(super) sector: u64,
    pub(super) sectors: u64,
}

/// The directory `instances` of tracefs.
#[derive(Debug)]
struct Instances {
    path: PathBuf,
    _mount: Option<OwnedFd>,
}

impl Instances {
    fn open() -> io::Result<Instances> {
        // On some kernels, a second mount resets the permissions of the first.
        if access(HOST_INSTANCES, Access::WRITE_OK).is_ok() {
            return Ok(Instances { path: HOST_INSTANCES.into(), _mount: None });
        }
        let context = fsopen("tracefs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_create(&context)?;
        let mount = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let path = PathBuf::from(format!("/proc/self/fd/{}/instances", mount.as_raw_fd()));
        Ok(Instances { path, _mount: Some(mount) })
    }
}

/// Fails if this host does not allow tracing. Under lockdown, the event is missing or cannot be opened.
pub(crate) fn probe() -> io::Result<()> {
    let instances = Instances::open()?;
    File::open(instances.path.with_file_name(EVENT).join("enable")).map(drop)
}

/// Removes the instances that no runner uses. The kernel refuses to remove an instance with an open file.
pub(super) fn remove_unused() -> io::Result<()> {
    let instances = Instances::open()?;
    for entry in fs::read_dir(&instances.path)?.flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(NAME_PREFIX.as_bytes()) {
            let _ = fs::remove_dir(entry.path());
        }
    }
    Ok(())
}

/// Removes an instance's directory when it is dropped.
#[derive(Debug)]
struct InstanceDir {
    path: PathBuf,
    _parent: Instances,
}

impl Drop for InstanceDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.path);
    }
}

#[derive(Debug)]
pub(super) struct Instance {
    pipe: File,
    /// Closing this stops the tracing and frees its buffers, even if the runner is killed.
    _free_buffer: File,
    buffer: Vec<u8>,
    /// Dropped after the files.
    dir: InstanceDir,
}

impl Instance {
    /// Creates an instance that traces nothing yet.
    pub(super) fn create() -> io::Result<Instance> {
        remove_unused()?;
        (0..CREATE_RETRIES).find_map(|_| Instance::try_create().ok()).map_or_else(Instance::try_create, Ok)
    }

    fn try_create() -> io::Result<Instance> {
        let parent = Instances::open()?;
        let path = parent.path.join(format!("{NAME_PREFIX}{:016x}", rand::random::<u64>()));
        fs::create_dir(&path)?;
        let dir = InstanceDir { path, _parent: parent };
        let pipe =
            File::options().read(true).custom_flags(libc::O_NONBLOCK).open(dir.path.join("trace_pipe"))?;
        let free_buffer = File::options().write(true).open(dir.path.join("free_buffer"))?;
        let instance = Instance { pipe, _free_buffer: free_buffer, buffer: vec![0; READ_BYTES], dir };
        // Only with `overwrite` does the pipe report lost events.
        for option in ["overwrite", "disable_on_free", "nocontext-info"] {
            instance.set("trace_options", option)?;
        }
        instance.set("buffer_size_kb", BUFFER_KIB)?;
        Ok(instance)
    }

    fn set(&self, name: &str, value: &str) -> io::Result<()> {
        fs::write(self.dir.path.join(name), value)
    }

    /// Traces at least these devices, which must not be empty.
    pub(super) fn select(&self, devices: &[u64]) -> io::Result<()> {
        self.set(&format!("{EVENT}/filter"), &filter(devices))?;
        self.set(&format!("{EVENT}/enable"), "1")
    }

    /// Passes all buffered events to `record`. Returns false if any may be missing.
    pub(super) fn drain(&mut self, mut record: impl FnMut(WriteEvent)) -> bool {
        let mut is_complete = true;
        for _ in 0..READS_MAX {
            let length = match self.pipe.read(&mut self.buffer) {
                Ok(0) => return false,
                Ok(length) => length,
                Err(error) => return is_complete && error.kind() == io::ErrorKind::WouldBlock,
            };
            for line in String::from_utf8_lossy(&self.buffer[..length]).lines() {
                match parse(line) {
                    Some(event) => record(event),
                    None => is_complete = false,
                }
            }
        }
        false
    }
}

/// Excludes flushes, reads and discards. A discarded range is free, so no file gets it without another write.
fn filter(devices: &[u64]) -> String {
    let selection = if devices.len() > FILTERED_DEVICES_MAX {
        format!("dev>={}&&dev<{}", LOOP_MAJOR << MINOR_BITS, (LOOP_MAJOR + 1) << MINOR_BITS)
    } else {
        let equals = |device: &u64| format!("dev=={}", (major(*device) << MINOR_BITS) | minor(*device));
        devices.iter().map(equals).collect::<Vec<_>>().join("||")
    };
    format!(r#"nr_sector>0&&!(rwbs~"R*")&&!(rwbs~"D*")&&({selection})"#)
}

fn parse(line: &str) -> Option<WriteEvent> {
    let mut fields = line.strip_prefix("block_rq_complete: ")?.split(' ');
    let numbers = fields.next()?.split_once(',')?;
    let device = makedev(numbers.0.parse().ok()?, numbers.1.parse().ok()?);
    let (sector, plus, sectors) = (fields.nth(2)?, fields.next()?, fields.next()?);
    let event = WriteEvent { device, sector: sector.parse().ok()?, sectors: sectors.parse().ok()? };
    (plus == "+" && line.ends_with(']')).then_some(event)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_events_are_parsed() {
        let line = "block_rq_complete: 7,300 WS () 266240 + 2560";
        for end in [" [0]", " be,0,7 [0]"] {
            let expected = WriteEvent { device: makedev(7, 300), sector: 266_240, sectors: 2560 };
            assert_eq!(parse(&format!("{line}{end}")), Some(expected));
        }
        assert_eq!((parse(line), parse("CPU:1 [LOST 73 EVENTS]")), (None, None));
    }

    #[test]
    #[ignore = "needs root"]
    fn an_instance_accepts_any_number_of_devices_and_lasts_until_it_is_dropped() {
        let instance = Instance::create().unwrap();
        remove_unused().unwrap();
        probe().unwrap();

        for count in [1, FILTERED_DEVICES_MAX, 1000] {
            instance.select(&vec![makedev(LOOP_MAJOR, 999_999); count]).unwrap();
        }
    }
}
