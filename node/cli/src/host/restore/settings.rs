//! Lets a restored node inherit the settings of the node that took the backup, as a joining node would.

use anyhow::{Context, Result};
use atoll_common::config::{Config, SERVICES, Settings};
use atoll_common::files::write_private;

/// Saves the inherited settings, and returns the tables that this node still lacks.
pub fn inherit(config: &Config, saved: &str) -> Result<Vec<&'static str>> {
    let saved: Settings = saved.parse().context("parse the backup's settings")?;
    let path = config.layout().inherited_settings();
    write_private(&path, saved.to_string().as_bytes()).context("save the backup's settings")?;
    let effective = match Settings::from_config(config)?.resolve() {
        Ok(effective) => Settings::from_config(&effective)?,
        Err(error) => {
            eprintln!("warning: the previous node's settings are invalid here, and are not used: {error:#}");
            std::fs::remove_file(&path).context("remove the backup's settings")?;
            return Ok(Vec::new());
        }
    };
    Ok(SERVICES
        .iter()
        .copied()
        .filter(|table| saved.get(table).is_some() && effective.get(table).is_none())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_inherited_unless_they_need_local_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut file: Settings =
            "name = 'n'\nregion = 'eu'\nlisten = { ssh = '[::]:1', mesh = '[::]:2' }".parse().unwrap();
        file.set("data_dir", dir.path().to_str().unwrap());
        let clean = file.resolve().unwrap();
        let saved = "preview_domain = 'apps.test'\nlinux_vm_class = 'vm'\n\
            default_labels = [{ image = '*', labels = { team = 'a' } }]\n\
            mail = { server = 'smtp://m', from = 'a@a.test' }\n[login]\nissuer = 'https://i'\nclient_id = 'c'";

        assert!(inherit(&clean, saved).unwrap().is_empty());

        let restored = file.resolve().unwrap();
        assert_eq!(restored.preview_domain, "apps.test");
        assert_eq!(restored.linux_vm_class, Some(atoll_api::isolation::Isolation::Vm));
        assert_eq!((restored.default_labels.len(), restored.mail.is_some()), (1, true));
        assert_eq!(restored.login.unwrap().client_id, "c");
        assert_eq!(inherit(&clean, &format!("{saved}\nclient_secret_file = '/s'")).unwrap(), ["login"]);
    }
}
