//! Maps states to ones that an older SDK can parse. Python SDKs before 0.170 reject a whole response if it
//! contains an unknown state, so one paused sandbox would break every list. They receive the closest state
//! that they support.

use atoll_api_rest::{SandboxDesiredState, SandboxState, SnapshotState};
use http::HeaderMap;

const SOURCE_HEADER: &str = "x-daytona-source";
const VERSION_HEADER: &str = "x-daytona-sdk-version";

// Minor versions of 0.x, from the wheels of `daytona-api-client`.
const RESIZING_SINCE: u32 = 138;
const FORKING_AND_SNAPSHOTTING_SINCE: u32 = 165;
const ALL_STATES_SINCE: u32 = 170;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SdkCompat {
    minor: u32,
}

impl SdkCompat {
    pub(crate) const LATEST: SdkCompat = SdkCompat { minor: ALL_STATES_SINCE };

    pub(crate) fn from_headers(headers: &HeaderMap) -> SdkCompat {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let version =
            text(SOURCE_HEADER).filter(|source| source.contains("python")).and(text(VERSION_HEADER));
        let minor = version.and_then(|version| version.strip_prefix("0.")?.split('.').next()?.parse().ok());
        // Builds from source report version 0.0.0-dev.
        minor
            .filter(|minor| (1..ALL_STATES_SINCE).contains(minor))
            .map_or(Self::LATEST, |minor| SdkCompat { minor })
    }

    pub(crate) fn sandbox(
        self,
        state: SandboxState,
        desired: SandboxDesiredState,
    ) -> (SandboxState, SandboxDesiredState) {
        use SandboxState::*;
        if self == Self::LATEST {
            return (state, desired);
        }
        let steady_state = if desired == SandboxDesiredState::Started { Started } else { Stopped };
        // The match is exhaustive, so every new state needs an explicit mapping.
        let state = match state {
            Resizing if self.minor < RESIZING_SINCE => steady_state,
            Snapshotting if self.minor < FORKING_AND_SNAPSHOTTING_SINCE => steady_state,
            Forking if self.minor < FORKING_AND_SNAPSHOTTING_SINCE => Creating,
            Pausing => Stopping,
            Paused => Stopped,
            Resuming => Starting,
            Resizing | Snapshotting | Forking | Creating | Starting | Started | Stopping | Stopped
            | Error | Destroying | Destroyed | Archiving | Archived | Restoring | PendingBuild
            | BuildingSnapshot | BuildFailed => state,
        };
        (state, if desired == SandboxDesiredState::Paused { SandboxDesiredState::Stopped } else { desired })
    }

    pub(crate) fn snapshot(self, state: SnapshotState) -> SnapshotState {
        match state {
            SnapshotState::Snapshotting if self != Self::LATEST => SnapshotState::Building,
            state => state,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compat(source: &str, version: &str) -> SdkCompat {
        let pairs = [(SOURCE_HEADER, source), (VERSION_HEADER, version)];
        SdkCompat::from_headers(
            &pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).into_iter().collect(),
        )
    }

    #[test]
    fn old_python_sdks_get_closest_supported_state() {
        use SandboxDesiredState as Desired;
        use SandboxState::*;
        for (version, real, expected) in [
            ("0.110.2", (Snapshotting, Desired::Started), (Started, Desired::Started)),
            ("0.164.0", (Snapshotting, Desired::Paused), (Stopped, Desired::Stopped)),
            ("0.165.0", (Snapshotting, Desired::Paused), (Snapshotting, Desired::Stopped)),
            ("0.164.0", (Forking, Desired::Started), (Creating, Desired::Started)),
            ("0.165.0", (Forking, Desired::Started), (Forking, Desired::Started)),
            ("0.136.0", (Resizing, Desired::Stopped), (Stopped, Desired::Stopped)),
            ("0.138.0", (Resizing, Desired::Stopped), (Resizing, Desired::Stopped)),
            ("0.169.0", (Pausing, Desired::Paused), (Stopping, Desired::Stopped)),
            ("0.169.0", (Paused, Desired::Paused), (Stopped, Desired::Stopped)),
            ("0.169.0", (Resuming, Desired::Started), (Starting, Desired::Started)),
            ("0.170.0", (Paused, Desired::Paused), (Paused, Desired::Paused)),
        ] {
            assert_eq!(compat("python-sdk", version).sandbox(real.0, real.1), expected, "{version} {real:?}");
        }
        assert_eq!(
            compat("python-sdk", "0.169.0").snapshot(SnapshotState::Snapshotting),
            SnapshotState::Building
        );
        assert_eq!(SdkCompat::LATEST.snapshot(SnapshotState::Snapshotting), SnapshotState::Snapshotting);
    }

    #[test]
    fn other_clients_get_actual_state() {
        assert_eq!(SdkCompat::from_headers(&HeaderMap::new()), SdkCompat::LATEST);
        assert_eq!(compat("typescript-sdk", "0.110.2"), SdkCompat::LATEST);
        for version in ["0.226.1", "2.13.0", "0.0.0-dev", "", "0.", "0.-1", "0.99999999999"] {
            assert_eq!(compat("sdk-python", version), SdkCompat::LATEST, "{version}");
        }
    }
}
