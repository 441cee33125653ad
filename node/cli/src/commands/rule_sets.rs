//! `atoll rule-set`: manages named sets of egress rules.

use anyhow::Result;
use atoll_api::egress::{Rule, RuleSetName};
use atoll_api_rest::{EgressPolicyDto, EgressRuleSet};
use reqwest::Method;
use serde_json::json;

use super::batch;
use crate::args::{Output, RuleSetCommand, ShowArgs};
use crate::client::{Client, Received, parse};
use crate::output::{Table, print_line, show};
use crate::terminal;

pub async fn run(command: RuleSetCommand) -> Result<()> {
    match command {
        RuleSetCommand::Set { name, rules, api } => {
            let update = rules.rule_set_update()?;
            let (method, body) = match update.replace {
                Some(_) => (Method::PUT, json!({ "rules": update.apply_to(&[])? })),
                None => (
                    Method::PATCH,
                    json!({ "add": update.add, "append": update.append, "remove": update.remove }),
                ),
            };
            let set: EgressRuleSet = parse(Client::new(&api)?.send(method, &path(&name), Some(body)).await?)?;
            set.rules.iter().for_each(print_line);
            terminal::success(format_args!(
                "Saved the rule set. Use it with `atoll sandbox egress-policy SANDBOX --add 'include {name}'`."
            ));
            Ok(())
        }
        RuleSetCommand::List(ShowArgs { output, api }) => {
            let sets = list(&Client::new(&api)?).await?;
            let rows = sets.iter().map(|set| [set.name.clone(), set.rules.len().to_string()]);
            show(output.unwrap_or(Output::Table), &sets, || Table::new(["NAME", "RULES"], rows))
        }
        RuleSetCommand::Show { name, api } => {
            let set: EgressRuleSet = parse(Client::new(&api)?.send(Method::GET, &path(&name), None).await?)?;
            set.rules.iter().for_each(print_line);
            Ok(())
        }
        RuleSetCommand::Delete { names, api } => {
            let client = Client::new(&api)?;
            batch::for_each(&names, "Deleted rule set", async |name| {
                let name: RuleSetName = name.parse()?;
                client.send(Method::DELETE, &path(&name), None).await.map(drop)
            })
            .await
        }
    }
}

/// Explains why a sandbox whose policy includes a deleted set has no network.
pub(super) async fn warn_about_missing(client: &Client, policy: &EgressPolicyDto) {
    let rules: Vec<Rule> = policy.rules.iter().filter_map(|rule| rule.parse().ok()).collect();
    let included: Vec<String> = rules.iter().filter_map(Rule::included).map(RuleSetName::to_string).collect();
    if included.is_empty() {
        return;
    }
    let Ok(sets) = list(client).await else { return };
    for name in included.iter().filter(|name| sets.iter().all(|set| set.name != **name)) {
        terminal::warn(format_args!(
            "all outbound traffic is denied, because the rule set {name} does not exist; create it, or pass --remove 'include {name}'"
        ));
    }
}

async fn list(client: &Client) -> Result<Received<Vec<EgressRuleSet>>> {
    parse(client.send(Method::GET, "/egress-rule-sets", None).await?)
}

fn path(name: &RuleSetName) -> String {
    format!("/egress-rule-sets/{name}")
}
