//! The operations of the model.

use super::Setup;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Operation {
    Write,
    Start,
    /// Starts a sandbox through the E2B API.
    Connect,
    Save(Save),
    Fork,
    ForkBatch,
    CreateFromSnapshot,
    Resize,
    AutomaticCheckpoint,
    /// Rolls back to an automatic checkpoint.
    Undo,
    Import,
    Drain,
    /// Drains a node during other operations on one of its sandboxes.
    Overlap,
    JoinOrLeave,
    /// Kills the owner immediately after the next kind of save.
    SaveAndKill,
    DamageReplica,
    FillDisk,
    /// Backs up the cluster, kills all nodes, and restores the backup on a new one.
    RestoreCluster,
}

/// An operation whose success means that data is saved.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Save {
    Stop,
    Pause,
    Backup,
    Checkpoint,
    Snapshot,
    Archive,
    RollBack,
    V2Stop,
    V2Pause,
    V2Snapshot,
    E2bPause,
    E2bPauseWithoutMemory,
    E2bSnapshot,
    /// Stops an ephemeral sandbox that has written to the volume.
    StopEphemeral,
    /// Deletes a sandbox that has written to the volume.
    Delete,
}

impl Save {
    pub const ALL: [Save; 15] = [
        Save::Stop,
        Save::Pause,
        Save::Backup,
        Save::Checkpoint,
        Save::Snapshot,
        Save::Archive,
        Save::RollBack,
        Save::V2Stop,
        Save::V2Pause,
        Save::V2Snapshot,
        Save::E2bPause,
        Save::E2bPauseWithoutMemory,
        Save::E2bSnapshot,
        Save::StopEphemeral,
        Save::Delete,
    ];
}

impl Operation {
    /// Returns the operations of one round, except for [`Operation::RestoreCluster`].
    pub fn round(setup: Setup, repeats: usize) -> Vec<Operation> {
        use Operation::*;
        let mut common = vec![Write; 8];
        common.extend([Start, Connect, Fork, ForkBatch, CreateFromSnapshot, Resize]);
        common.extend(self::Save::ALL.map(Save));
        let mut faults = vec![Drain, JoinOrLeave, SaveAndKill, SaveAndKill];
        match setup {
            Setup::Plain => {}
            Setup::Gvisor | Setup::Evicting => faults.push(Overlap),
            Setup::Full => faults.extend([Import, DamageReplica, FillDisk]),
            Setup::PulledWithHistory => common.extend([AutomaticCheckpoint, Undo]),
        }
        [common.repeat(repeats), faults].concat()
    }
}
