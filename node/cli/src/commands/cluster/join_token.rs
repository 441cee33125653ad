//! `atoll cluster token create`.

use anyhow::Result;
use atoll_certs::join_token::JoinToken;

use crate::args::ApiArgs;
use crate::client::Client;
use crate::output::print_line;

/// Scripts read the bare token from standard output, so the join command goes to standard error.
pub async fn create(ttl_s: u64, uses: u32, api: &ApiArgs) -> Result<()> {
    let token = Client::new(api)?.join_token(ttl_s, uses).await?;
    let peer = if token.parse::<JoinToken>()?.peers().is_empty() { " --peer NODE" } else { "" };
    print_line(&token);
    eprintln!("\nOn the new machine, run this command with the name of a new or existing region:");
    eprintln!("  sudo atoll node join --enable{peer} --token {token} --region REGION");
    Ok(())
}
