//! Arguments for egress policies, rule sets and the egress log.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use atoll_api::egress::{Action, EgressPolicy, PolicyUpdate, Rule, RuleSetName, RulesUpdate};
use atoll_api_rest::EgressPolicyDto;
use clap::{Args, Subcommand};

use super::{ApiArgs, ShowArgs};
use crate::input::rule_file;

#[derive(Debug, Args)]
pub struct EgressLogArgs {
    /// The sandbox's name or ID.
    pub sandbox: String,
    /// Keep printing new events.
    #[arg(long, short)]
    pub follow: bool,
    /// Show only denied traffic.
    #[arg(long)]
    pub denied: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

#[derive(Debug, Args)]
pub struct EgressArgs {
    /// An egress rule, such as "allow GET example.org/docs/**" or "include RULE_SET". Repeatable; the first match decides.
    #[arg(long, value_name = "RULE")]
    egress_rule: Vec<Rule>,
    /// Read egress rules from a file, one per line. They follow those of --egress-rule.
    #[arg(long, value_name = "FILE")]
    egress_rule_file: Option<PathBuf>,
    /// Deny outbound traffic that matches no rule.
    #[arg(long)]
    egress_default_deny: bool,
    /// Record DNS lookups and outbound connections.
    #[arg(long)]
    egress_log: bool,
}

impl EgressArgs {
    /// Returns `None` if no option was given.
    pub fn policy(&self) -> Result<Option<EgressPolicyDto>> {
        let mut update = replacement(&self.egress_rule, self.egress_rule_file.as_deref())?;
        update.default = self.egress_default_deny.then_some(Action::Deny).or(update.default);
        update.log = self.egress_log.then_some(true).or(update.log);
        Ok(update.apply_to(&EgressPolicy::default())?.non_empty().map(|policy| (*policy).into()))
    }
}

/// Returns an update that replaces all rules with `rules` followed by those of the file, if either is given.
fn replacement(rules: &[Rule], file: Option<&Path>) -> Result<PolicyUpdate> {
    let mut update = file.map(rule_file::read).transpose()?.unwrap_or_default();
    if !rules.is_empty() {
        let from_file = update.rules.replace.take().unwrap_or_default();
        update.rules.replace = Some([rules, from_file.as_slice()].concat());
    }
    Ok(update)
}

#[derive(Debug, Args)]
pub struct RuleArgs {
    /// Replace all rules, as in "deny 10.0.0.0/8". Repeatable; the first match decides.
    #[arg(long, value_name = "RULE")]
    rule: Vec<Rule>,
    /// Replace all rules with those of a file, or of stdin for `-`. They follow those of --rule.
    #[arg(long, value_name = "FILE")]
    rule_file: Option<PathBuf>,
    /// Insert a rule before all other rules. Repeatable.
    #[arg(long, value_name = "RULE")]
    add: Vec<Rule>,
    /// Insert a rule after all other rules. Repeatable.
    #[arg(long, value_name = "RULE")]
    append: Vec<Rule>,
    /// Remove a rule. Repeatable.
    #[arg(long, value_name = "RULE")]
    remove: Vec<Rule>,
}

impl RuleArgs {
    fn policy_update(&self) -> Result<PolicyUpdate> {
        let mut update = replacement(&self.rule, self.rule_file.as_deref())?;
        update.rules.add.clone_from(&self.add);
        update.rules.append.clone_from(&self.append);
        update.rules.remove.clone_from(&self.remove);
        Ok(update)
    }

    pub fn rule_set_update(&self) -> Result<RulesUpdate> {
        let PolicyUpdate { rules, default, log } = self.policy_update()?;
        ensure!(
            default.is_none() && log.is_none(),
            "a rule set has only rules; remove the `default` and `log` lines from the file"
        );
        ensure!(
            rules != RulesUpdate::default(),
            "there are no rules; pass --rule, --rule-file, --add, --append or --remove"
        );
        Ok(rules)
    }
}

#[derive(Debug, Args)]
pub struct EgressPolicyArgs {
    #[command(flatten)]
    rules: RuleArgs,
    /// Set the action for traffic that matches no rule.
    #[arg(long, value_name = "ACTION", value_parser = ["allow", "deny"])]
    default: Option<String>,
    /// Turn the egress log on or off.
    #[arg(long, value_name = "STATE", value_parser = ["on", "off"])]
    log: Option<String>,
    /// Remove the policy before applying the other options.
    #[arg(long)]
    clear: bool,
    #[command(flatten)]
    pub api: ApiArgs,
}

impl EgressPolicyArgs {
    /// Returns `None` if no option was given.
    pub fn update(&self) -> Result<Option<PolicyUpdate>> {
        let mut update = self.rules.policy_update()?;
        if let Some(default) = &self.default {
            update.default = Some(if default == "allow" { Action::Allow } else { Action::Deny });
        }
        if let Some(log) = &self.log {
            update.log = Some(log == "on");
        }
        if self.clear {
            update.rules.replace.get_or_insert_default();
            update.default.get_or_insert_default();
            update.log.get_or_insert_default();
        }
        Ok((update != PolicyUpdate::default()).then_some(update))
    }
}

#[derive(Debug, Subcommand)]
pub enum RuleSetCommand {
    /// Create or change a rule set, also for running sandboxes (owners only).
    Set {
        /// The rule set's name.
        name: RuleSetName,
        #[command(flatten)]
        rules: RuleArgs,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List rule sets.
    List(ShowArgs),
    /// Print the rules of a rule set.
    Show {
        /// The rule set's name.
        name: RuleSetName,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Delete rule sets (owners only). Sandboxes that still include one lose all outbound traffic.
    Delete {
        /// The rule sets' names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}
