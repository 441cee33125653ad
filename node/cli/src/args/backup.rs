//! The arguments of scheduled backups and of restores.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{ApiArgs, SetupArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum BackupScheduleCommand {
    /// Schedule encrypted backups with disks, and wait for the first one.
    Set(Box<SetBackupScheduleArgs>),
    /// Show the schedule and the result of the last backup.
    Status(ShowArgs),
    /// Stop scheduled backups, and keep the stored ones.
    Disable(ApiArgs),
}

#[derive(Debug, Args)]
pub struct SetBackupScheduleArgs {
    /// `s3://BUCKET/PREFIX`, or the absolute path of a directory that all nodes share.
    pub destination: String,
    /// A file that contains the passphrase.
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: PathBuf,
    /// The time between backups, such as 30m, 6h or 1d.
    #[arg(long, value_name = "INTERVAL", default_value = "1d", value_parser = parse_minutes)]
    pub every: u32,
    /// The number of complete backups to keep.
    #[arg(long, value_name = "COUNT", default_value_t = 7)]
    pub keep: u32,
    /// Do not wait for the first backup.
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub bucket: BackupBucketArgs,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("region", |arg| arg.help("The region to restore on this machine. Default: the backup's only region")))]
pub struct RestoreClusterArgs {
    /// A backup's path or `s3://` URL, or a schedule's destination for its newest backup.
    pub source: PathBuf,
    /// A file that contains the passphrase.
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: PathBuf,
    /// A node of the running cluster. Default: the addresses in the token.
    #[arg(long, value_name = "HOST[:PORT]", requires = "token")]
    pub peer: Option<String>,
    /// Restore only the region, into the running cluster that issued this join token.
    #[arg(long)]
    pub token: Option<String>,
    /// Verify the backup and show its contents without restoring it.
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub bucket: BackupBucketArgs,
    #[command(flatten)]
    pub setup: SetupArgs,
}

// The access to a bucket with backups. (Not a doc comment: clap would show it as a subcommand's help.)
#[derive(Debug, Args)]
pub struct BackupBucketArgs {
    /// The bucket's access key ID.
    #[arg(long, value_name = "ID", requires = "secret_key_file")]
    pub access_key_id: Option<String>,
    /// A file that contains the bucket's secret access key.
    #[arg(long, value_name = "FILE", requires = "access_key_id")]
    pub secret_key_file: Option<PathBuf>,
    /// The S3 service's URL. Default: Amazon S3.
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
    /// The bucket's region. Default: us-east-1.
    #[arg(long, value_name = "REGION")]
    pub bucket_region: Option<String>,
}

fn parse_minutes(text: &str) -> Result<u32, &'static str> {
    let in_unit =
        |(unit, minutes): (char, u32)| text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(minutes);
    [('m', 1), ('h', 60), ('d', 24 * 60)]
        .into_iter()
        .find_map(in_unit)
        .ok_or("expected an interval such as 30m, 6h or 1d")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_needs_a_unit() {
        assert_eq!(["30m", "6h", "2d"].map(parse_minutes), [Ok(30), Ok(360), Ok(2880)]);
        for text in ["6", "h", "-1h", "4294967295d"] {
            assert!(parse_minutes(text).is_err(), "{text}");
        }
    }
}
