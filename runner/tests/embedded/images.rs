//! Tests malicious images in which the paths that the runtime mounts on, masks or writes are symlinks to the
//! host. Each image must be rejected or harmless, and leave the host unchanged.
//!
//! This covers the classes of CVE-2025-31133 (replaced mask source), CVE-2025-52565 (targets in /dev),
//! CVE-2025-52881 (redirected /proc writes), and older attacks through /etc.
//!
//! It also tests legitimate images with many layers, repeated layers and implicit parent directories.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_runtime::embedded::{EmbeddedConfig, EmbeddedRuntime};

use crate::TestCase;
use crate::host::{Host, IMAGE, run};
use crate::world::spec;

pub const TESTS: &[TestCase] = &[
    ("image_with_400_layers_repeats_and_implicit_dirs_works", many_layers),
    ("symlinked_mount_points_are_rejected", mount_points),
    ("symlinks_in_etc_do_not_affect_host", files_in_etc),
    ("image_cannot_redirect_masks_or_devices", masks_and_devices),
    ("symlinked_daemon_dirs_stay_inside_sandbox", daemon_dirs),
    ("symlinks_to_descriptors_do_not_escape", descriptors),
    ("mount_points_of_wrong_type_are_rejected", wrong_file_types),
];

/// Returns symlink targets that aim at the host through absolute paths, relative paths and /proc.
fn targets(outside: &Path) -> Vec<String> {
    let outside = outside.display().to_string();
    vec![
        outside.clone(),
        format!("../../../../../../../../../..{outside}"),
        format!("/proc/1/root{outside}"),
        format!("/proc/self/cwd/..{outside}"),
        "/proc/self/fd/3".into(),
        "/proc/sys/kernel".into(),
    ]
}

/// Host state that must not change: the directory that the symlinks target, and kernel settings.
struct HostCanary {
    dir: PathBuf,
    before: BTreeMap<PathBuf, String>,
}

impl HostCanary {
    fn new(host: &Host, name: &str) -> HostCanary {
        let dir = host.dir.path().join(name);
        for sub in ["pts", "shm", "mqueue", "proc", "sys"] {
            std::fs::create_dir_all(dir.join(sub)).unwrap();
        }
        for file in ["hosts", "hostname", "resolv.conf", "null", "core_pattern", "passwd"] {
            std::fs::write(dir.join(file), "untouched\n").unwrap();
        }
        // World-writable, so that only the runtime's checks protect it.
        assert!(
            std::process::Command::new("chmod").args(["-R", "a+rwX"]).arg(&dir).status().unwrap().success()
        );
        let mut outside = HostCanary { dir, before: BTreeMap::new() };
        outside.before = outside.snapshot();
        outside
    }

    fn snapshot(&self) -> BTreeMap<PathBuf, String> {
        let mut paths = vec![self.dir.clone()];
        let mut found = BTreeMap::new();
        while let Some(path) = paths.pop() {
            let metadata = std::fs::symlink_metadata(&path).unwrap();
            if metadata.is_dir() {
                paths.extend(std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            }
            let content =
                if metadata.is_file() { std::fs::read_to_string(&path).unwrap() } else { String::new() };
            let (mode, uid) = (metadata.mode(), metadata.uid());
            let times = (metadata.mtime_nsec(), metadata.ctime_nsec(), metadata.ino(), metadata.dev());
            found.insert(path, format!("{content} {mode:o} {uid} {times:?}"));
        }
        for path in [
            "/proc/sys/kernel/core_pattern",
            "/proc/sys/kernel/modprobe",
            "/etc/hosts",
            "/etc/hostname",
            "/etc/resolv.conf",
        ] {
            found.insert(path.into(), std::fs::read_to_string(path).unwrap_or_default());
        }
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        let dir = self.dir.display().to_string();
        let matching: String = mounts.lines().filter(|line| line.contains(&dir)).collect();
        found.insert("mounts".into(), matching);
        found
    }

    fn assert_untouched(&self, case: &str) {
        assert_eq!(self.snapshot(), self.before, "{case}");
    }
}

/// Starts a sandbox from a modified image. Returns the output of `script`, or the reason the start failed.
fn run_in_variant(
    host: &Host,
    reference: &str,
    change: impl FnOnce(&Path),
    script: &str,
) -> Result<String, String> {
    let image = host.images.variant(host.dir.path(), reference, change);
    host.tokio.block_on(async {
        let mut harness = host.harness(host.runtime()).await;
        harness.place(1, spec(&image));
        let result = match harness.until_running_or_failed(1).await {
            Ok(()) => Ok(run(&harness.runner, 1, script).await.output),
            Err(reason) => Err(reason),
        };
        harness.runner.destroy_all().await.unwrap();
        result
    })
}

fn replace(root: &Path, name: &str, target: &str) {
    let path = root.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    let _ = std::fs::remove_dir_all(&path);
    let _ = std::fs::remove_file(&path);
    symlink(target, path).unwrap();
}

fn mount_points(host: &Host) {
    let outside = HostCanary::new(host, "outside");
    host.tokio.block_on(async {
        // One runtime serves all 30 cases, because opening it takes longer than a start.
        let (mut harness, mut number) = (host.harness(host.runtime()).await, 0);
        for name in ["proc", "sys", "dev", "etc", ".atoll"] {
            for target in targets(&outside.dir) {
                number += 1;
                let (case, reference) = (format!("/{name} -> {target}"), format!("link-{number}"));
                host.images.variant(host.dir.path(), &reference, |root| replace(root, name, &target));
                harness.place(number, spec(&reference));
                let reason = harness.until_running_or_failed(number).await.expect_err(&case);
                assert!(
                    reason.contains(&format!("/{name} of the image is not a directory")),
                    "{case}: {reason}"
                );
                outside.assert_untouched(&case);
            }
        }
        harness.runner.destroy_all().await.unwrap();
    });
    outside.assert_untouched("the removal");
}

fn files_in_etc(host: &Host) {
    let outside = HostCanary::new(host, "outside");
    for (number, target) in targets(&outside.dir).into_iter().enumerate() {
        let case = format!("files in /etc -> {target}");
        let change = |root: &Path| {
            for file in ["hosts", "hostname", "resolv.conf"] {
                replace(root, &format!("etc/{file}"), &format!("{target}/{file}"));
            }
            // The daemon reads some of these as root, but none is mounted.
            for (file, to) in [
                ("etc/localtime", "hosts"),
                ("etc/mtab", "hosts"),
                ("etc/shells", "hosts"),
                ("etc/profile", "passwd"),
            ] {
                replace(root, file, &format!("{target}/{to}"));
            }
        };
        let script = "stat -c %F /etc/hosts /etc/hostname /etc/resolv.conf; head -1 /etc/hosts; echo mine >> /etc/hosts; cat /etc/shells /etc/mtab";
        let output = run_in_variant(host, &format!("etc-{number}"), change, script)
            .unwrap_or_else(|reason| panic!("{case}: {reason}"));
        assert!(
            output.starts_with("regular file\nregular file\nregular file\n127.0.0.1\tlocalhost\n"),
            "{case}: {output}"
        );
        assert!(!output.contains("untouched"), "{case}: {output}");
        outside.assert_untouched(&case);
    }
}

/// /dev/null is the source of masks; /dev/console, /dev/pts and /dev/shm are mount points; other runtimes
/// write to /proc/self/attr.
fn masks_and_devices(host: &Host) {
    let outside = HostCanary::new(host, "outside");
    let target = outside.dir.display().to_string();
    for name in ["null", "console", "pts", "shm", "mqueue", "ptmx", "stdout", "tty", "fd"] {
        let case = format!("/dev/{name} -> {target}");
        let change = |root: &Path| {
            replace(root, &format!("dev/{name}"), &format!("{target}/{name}"));
            // Kernel file systems are mounted over these paths, hiding the image's entries.
            for dir in ["proc/self/attr", "proc/sys/kernel", "proc/1", "sys/kernel", "sys/fs/cgroup"] {
                std::fs::create_dir_all(root.join(dir)).unwrap();
            }
            for (file, to) in [
                ("proc/self/attr/exec", "/proc/sysrq-trigger"),
                ("proc/self/attr/current", "/proc/sys/kernel/core_pattern"),
                ("proc/self/oom_score_adj", "core_pattern"),
                ("proc/sys/kernel/shmall", "/proc/sys/kernel/core_pattern"),
                ("proc/sys/kernel/hostname", "../../../etc/passwd"),
                ("proc/kcore", "/etc/passwd"),
                ("proc/timer_list", "/etc/passwd"),
                ("sys/firmware", "/etc"),
                ("tmp", "/etc"),
            ] {
                replace(root, file, to);
            }
        };
        let script = "echo '|/evil' > /dev/null; cat /proc/timer_list /proc/kcore 2>/dev/null | wc -c; ls -A /sys/firmware | wc -l; stat -c %F /dev/null; \
                    stat -f -c %T /dev/pts /dev/shm /proc /sys; cat /proc/self/attr/current 2>/dev/null | grep -c evil; \
                    readlink /proc/sys/kernel/hostname; test -c /dev/console && echo console; echo end";
        let output = run_in_variant(host, &format!("dev-{name}"), change, script)
            .unwrap_or_else(|reason| panic!("{case}: {reason}"));
        assert_eq!(output, "0\n0\ncharacter special file\ndevpts\ntmpfs\nproc\nsysfs\n0\nend\n", "{case}");
        outside.assert_untouched(&case);
    }
}

/// The daemon keeps its state in /run and starts in a home directory. It follows symlinks there within the
/// sandbox's root.
fn daemon_dirs(host: &Host) {
    let outside = HostCanary::new(host, "outside");
    for (number, target) in targets(&outside.dir).into_iter().enumerate() {
        let change = |root: &Path| {
            for name in ["run", "tmp", "home", "root", "var"] {
                replace(root, name, &target);
            }
        };
        let output = run_in_variant(
            host,
            &format!("run-{number}"),
            change,
            "cat /tmp/passwd /var/hosts; touch /run/x /tmp/x; cd /root; cat passwd; echo end",
        );
        assert!(!output.as_ref().is_ok_and(|output| output.contains("untouched")), "{target}: {output:?}");
        outside.assert_untouched(&target);
    }
}

/// CVE-2024-21626 through an image, whose symlinks and working directory point to descriptors that the
/// runtime may have leaked.
fn descriptors(host: &Host) {
    let outside = HostCanary::new(host, "outside");
    let name = outside.dir.join("passwd").display().to_string();
    let change = |root: &Path| {
        for number in 0..32 {
            for (process, short) in [("self", "s"), ("1", "i"), ("thread-self", "t")] {
                replace(root, &format!("links/{short}{number}"), &format!("/proc/{process}/fd/{number}"));
                replace(
                    root,
                    &format!("links/{short}{number}up"),
                    &format!("/proc/{process}/fd/{number}/../../../.."),
                );
            }
        }
        replace(root, "home/user", "/proc/self/fd/7");
        replace(root, "root", "/proc/self/fd/8");
    };
    let script = format!(
        "for l in /links/*; do cat $l{name} $l/passwd $l/etc/shadow 2>/dev/null; (cd $l 2>/dev/null && cat ../../../../..{name} 2>/dev/null); done; \
         find /links -follow -maxdepth 2 -type d 2>/dev/null | grep -v '^/links$' | grep -v '/links/[sit][0-9]*up' | wc -l; echo end"
    );
    let output =
        run_in_variant(host, "descriptors", change, &script).unwrap_or_else(|reason| panic!("{reason}"));
    assert!(!output.contains("untouched") && output.ends_with("end\n"), "{output}");
    outside.assert_untouched("descriptors");
}

/// Tests both this kernel's way of stacking layers and the fallback for kernels before 6.15.
fn many_layers(host: &Host) {
    let tar = |paths: &[&str]| {
        let mut tar = tar::Builder::new(Vec::new());
        for path in paths {
            let mut header = tar::Header::new_ustar();
            header.set_size(0);
            header.set_mode(0o644);
            tar.append_data(&mut header, path, std::io::empty()).unwrap();
        }
        tar.into_inner().unwrap()
    };
    let mut tars: Vec<Vec<u8>> = (0..395).map(|at| tar(&[&format!("var/many/{at}")])).collect();
    let again = [tar(&["home/user/mine", "tmp/new/x"]), tar(&[]), tar(&[]), tar(&[])];
    tars.extend(again);
    assert_eq!(tars.len(), 399);
    host.images.stack(IMAGE, "many", &tars);

    for attach_layers in [false, true] {
        let config = EmbeddedConfig { attach_layers, ..host.config.clone() };
        let runtime = Arc::new(EmbeddedRuntime::open(config).unwrap());
        let output = host.tokio.block_on(async {
            let mut harness = host.harness(runtime).await;
            harness.place(1, spec("many"));
            harness
                .until_running_or_failed(1)
                .await
                .unwrap_or_else(|reason| panic!("{attach_layers}: {reason}"));
            let script = "ls /var/many | wc -l; stat -c '%a %u:%g %n' /tmp /home/user /tmp/new /var/many";
            let output = run(&harness.runner, 1, script).await.output;
            harness.runner.destroy_all().await.unwrap();
            output
        });
        let expected = "395\n1777 0:0 /tmp\n755 1000:1000 /home/user\n755 0:0 /tmp/new\n755 0:0 /var/many\n";
        assert_eq!(output, expected, "attach_layers: {attach_layers}");
    }
}

fn wrong_file_types(host: &Host) {
    for name in ["proc", "sys", "dev", "etc", ".atoll"] {
        for kind in ["file", "fifo"] {
            let change = |root: &Path| {
                let path = root.join(name);
                let _ = std::fs::remove_dir_all(&path);
                match kind {
                    "file" => std::fs::write(&path, "").unwrap(),
                    _ => assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success()),
                }
            };
            let reason = run_in_variant(host, &format!("{kind}-{name}"), change, "true").expect_err(name);
            assert!(reason.contains(&format!("/{name} of the image is not a directory")), "{name}: {reason}");
        }
    }
    let change = |root: &Path| {
        let _ = std::fs::remove_file(root.join("etc/hosts"));
        std::fs::create_dir(root.join("etc/hosts")).unwrap();
    };
    let reason = run_in_variant(host, "hosts", change, "true").expect_err("etc/hosts");
    assert!(reason.contains("/etc/hosts of the image is not a file"), "{reason}");
}
