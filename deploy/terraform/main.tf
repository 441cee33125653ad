# A cluster on machines that are there already, whoever has made them. It needs no provider, only bash and ssh where it runs: keys and
# tokens go from machine to machine, and are never in Terraform's state.

terraform {
  required_version = ">= 1.4"
}

locals {
  package_sha256 = filesha256(var.package)
  https_only     = var.https_only != false
  ssh_addresses  = { for name, machine in var.machines : name => coalesce(machine.ssh_address, machine.address) }
  https_api_urls = { for name, machine in var.machines : name => "https://${machine.address}:${var.base_port + 1}/api" }
  configurations = {
    for name, machine in var.machines : name => templatefile("${path.module}/node.toml.tftpl", {
      name             = name
      machine          = machine
      port             = var.base_port
      https_only       = local.https_only
      preview_domain   = var.preview_domain
      settings         = var.settings
      runtime_settings = var.runtime_settings
    })
  }
  # A replacement at the same address has another host key, so keys are remembered by the machine's ID. Users who manage
  # the keys themselves have them under the addresses.
  manages_host_keys = !can(regex("(?i)StrictHostKeyChecking[= ]+yes|HostKeyAlias", join(" ", var.ssh_options)))
  host_key_aliases = [
    for name, machine in var.machines : "${local.ssh_addresses[name]} atoll-${name}-${substr(sha256(machine.id), 0, 16)}"
    if machine.id != null && local.manages_host_keys
  ]
  environment = {
    SSH_USER         = var.ssh_user
    SSH_OPTIONS      = join("\n", var.ssh_options)
    HOST_KEY_ALIASES = join("\n", local.host_key_aliases)
    BASE_PORT        = var.base_port
  }
}

# What takes long and disturbs no node: on all machines at once.
resource "terraform_data" "prepared" {
  for_each         = var.machines
  triggers_replace = [each.value.id, local.package_sha256, sha256(local.configurations[each.key])]

  provisioner "local-exec" {
    interpreter = ["bash", "${path.module}/cluster.sh"]
    command     = "prepare"
    environment = merge(local.environment, {
      MACHINE       = local.ssh_addresses[each.key]
      PACKAGE       = abspath(var.package)
      CONFIGURATION = local.configurations[each.key]
      HTTPS_ONLY    = var.https_only == null ? "unset" : tostring(var.https_only)
    })
  }
}

# What starts or restarts nodes: on one machine after the other.
resource "terraform_data" "cluster" {
  triggers_replace = { for name, prepared in terraform_data.prepared : name => prepared.id }

  provisioner "local-exec" {
    interpreter = ["bash", "${path.module}/cluster.sh"]
    command     = "bring-up"
    environment = merge(local.environment, {
      MACHINES = join("\n", [for name, machine in var.machines : "${local.ssh_addresses[name]} ${machine.address} ${machine.region}"])
    })
  }
}
