//! Arguments of `atoll api`.

use std::path::PathBuf;

use clap::Args;

use super::ApiArgs;

#[derive(Debug, Args)]
pub struct RequestArgs {
    /// A path below the API URL, such as `sandbox` or `v2/images`. `{organizationId}` stands for the key's organization.
    pub path: String,
    /// The HTTP method. Default: GET, or POST if there are fields or an input file.
    #[arg(short = 'X', long)]
    pub method: Option<String>,
    /// Add a string field. `a[b]=` sets a nested field, and `a[]=` appends to an array. Repeatable.
    #[arg(short = 'f', long = "raw-field", value_name = "KEY=VALUE")]
    pub raw_fields: Vec<String>,
    /// Add a typed field: true, false, null, a number, or @FILE for a file's text. Repeatable.
    #[arg(short = 'F', long = "field", value_name = "KEY=VALUE")]
    pub typed_fields: Vec<String>,
    /// Read the request body from a file, or from stdin for `-`. Fields then go in the query string.
    #[arg(long, value_name = "FILE")]
    pub input: Option<PathBuf>,
    /// Add a request header. Repeatable.
    #[arg(short = 'H', long = "header", value_name = "NAME:VALUE")]
    pub headers: Vec<String>,
    /// Print the response's status and headers.
    #[arg(short, long)]
    pub include: bool,
    /// Fetch all pages of a list with GET, and print one JSON document per page.
    #[arg(long, conflicts_with = "input")]
    pub paginate: bool,
    /// Do not print the response body.
    #[arg(long)]
    pub silent: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}
