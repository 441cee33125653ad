# Only plans: no machine is asked.

variables {
  package        = "main.tf"
  preview_domain = "preview.example.org"
  machines = {
    n1 = { address = "n1.example.org", region = "eu", zone = "a" }
    n2 = { address = "n2.example.org", region = "us", ssh_address = "outside.example.org" }
  }
}

run "each_node_is_told_its_own_name_place_and_ports" {
  command = plan
  variables { base_port = 9200 }

  assert {
    condition     = strcontains(local.configurations.n1, "name = \"n1\"\nregion = \"eu\"\nzone = \"a\"\n") && !strcontains(local.configurations.n2, "zone")
    error_message = "${local.configurations.n1}${local.configurations.n2}"
  }
  assert {
    condition     = strcontains(local.configurations.n2, "mesh = \"n2.example.org:9203\"") && local.ssh_addresses.n2 == "outside.example.org"
    error_message = local.configurations.n2
  }
}

run "settings_come_before_the_first_table_and_in_that_of_the_runtime" {
  command = plan
  variables {
    settings         = "preview_warning = true"
    runtime_settings = "parked = 2"
  }

  assert {
    condition     = can(regex("^[^\\[]*\npreview_warning = true\n", local.configurations.n1)) && can(regex("\\[runtime\\][^\\[]*\nparked = 2\n", local.configurations.n1))
    error_message = local.configurations.n1
  }
}

run "a_cluster_without_machines_is_refused" {
  command = plan
  variables { machines = {} }
  expect_failures = [var.machines]
}

run "an_address_with_a_port_is_refused" {
  command = plan
  variables { machines = { n1 = { address = "n1.example.org:22", region = "eu" } } }
  expect_failures = [var.machines]
}

run "a_region_that_is_not_one_word_is_refused" {
  command = plan
  variables { machines = { n1 = { address = "n1.example.org", region = "eu west" } } }
  expect_failures = [var.machines]
}

run "plain_http_is_served_on_request" {
  command = plan
  variables { https_only = false }

  assert {
    condition     = output.api_urls.n1 == "http://n1.example.org:9100/api" && strcontains(local.configurations.n1, "http = \"0.0.0.0:9100\"")
    error_message = local.configurations.n1
  }
}

run "plain_http_stays_on_loopback_by_default" {
  command = plan

  assert {
    condition     = strcontains(local.configurations.n1, "http = \"127.0.0.1:9100\"") && !strcontains(local.configurations.n1, "http://")
    error_message = local.configurations.n1
  }
  assert {
    condition     = output.https_api_urls.n1 == "https://n1.example.org:9101/api" && output.api_urls == output.https_api_urls
    error_message = jsonencode(output.api_urls)
  }
}

run "host_keys_are_remembered_by_machine_id" {
  command = plan
  variables {
    machines = {
      n1 = { address = "n1.example.org", region = "eu", id = "i-1" }
      n2 = { address = "n2.example.org", region = "eu" }
    }
  }

  assert {
    condition     = local.environment.HOST_KEY_ALIASES == "n1.example.org atoll-n1-${substr(sha256("i-1"), 0, 16)}"
    error_message = local.environment.HOST_KEY_ALIASES
  }
}

run "pinned_host_keys_stay_under_their_addresses" {
  command = plan
  variables {
    machines    = { n1 = { address = "n1.example.org", region = "eu", id = "i-1" } }
    ssh_options = ["-o", "StrictHostKeyChecking=yes"]
  }

  assert {
    condition     = local.environment.HOST_KEY_ALIASES == ""
    error_message = local.environment.HOST_KEY_ALIASES
  }
}
