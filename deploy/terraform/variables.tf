variable "machines" {
  description = <<-EOT
    The machines by the names of their nodes: Debian 12 or newer, with systemd.
    `address`: at which other nodes and clients reach it. `ssh_address`: at which Terraform does, if that is another one.
    `id`: anything that changes when the machine is made anew, such as the id of its instance.
  EOT
  type = map(object({
    address     = string
    region      = string
    zone        = optional(string)
    ssh_address = optional(string)
    id          = optional(string)
  }))

  validation {
    condition     = length(var.machines) > 0
    error_message = "A cluster needs a machine."
  }
  validation {
    condition     = alltrue([for name in keys(var.machines) : can(regex("^[A-Za-z0-9][A-Za-z0-9.-]{0,62}$", name))])
    error_message = "A node's name is 1 to 63 letters, digits, - and ."
  }
  validation {
    condition     = alltrue([for machine in values(var.machines) : can(regex("^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$", machine.region))])
    error_message = "A region's name is 1 to 32 small letters, digits and -."
  }
  validation {
    condition = alltrue([
      for machine in values(var.machines) : alltrue([
        for address in [machine.address, coalesce(machine.ssh_address, machine.address)] : can(regex("^[A-Za-z0-9][A-Za-z0-9.-]*$", address))
      ])
    ])
    error_message = "An address is a host's name or an IPv4 address, without a port."
  }
}

variable "package" {
  description = "The Debian package that deploy/package.sh has made, on the machine where Terraform runs. Another one upgrades the nodes."
  type        = string
}

variable "preview_domain" {
  description = "Previews are served at {port}-{sandbox}.{preview_domain}: its wildcard must lead to the machines."
  type        = string
}

variable "base_port" {
  description = "The first of the four ports that a node takes: HTTP, HTTPS, SSH, and UDP between nodes."
  type        = number
  default     = 9100
}

variable "https_only" {
  description = "Serve plain HTTP on loopback only. Null means true, but fails on a cluster that serves plain HTTP, whose clients would be disconnected."
  type        = bool
  default     = null
}

variable "settings" {
  description = "More of each node's configuration: first settings of the top, then tables other than [listen], [advertise] and [runtime]."
  type        = string
  default     = ""
}

variable "runtime_settings" {
  description = "More lines of each node's table [runtime], such as after_restart = \"stop\"."
  type        = string
  default     = ""
}

variable "ssh_user" {
  description = "Root, or a user who may use sudo without a password."
  type        = string
  default     = "root"
}

variable "ssh_options" {
  description = "For ssh, which also reads your own configuration and agent: [\"-i\", \"key\", \"-J\", \"bastion\"]. They come before the module's StrictHostKeyChecking=accept-new, and so overrule it."
  type        = list(string)
  default     = []
}
