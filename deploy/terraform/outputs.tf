output "https_api_urls" {
  description = "The HTTPS API URL of each node. Use any of them as DAYTONA_API_URL."
  value       = local.https_api_urls
  depends_on  = [terraform_data.cluster]
}

output "api_urls" {
  description = "Deprecated: use https_api_urls. These URLs are unencrypted if https_only is false."
  value       = local.https_only ? local.https_api_urls : { for name, machine in var.machines : name => "http://${machine.address}:${var.base_port}/api" }
  depends_on  = [terraform_data.cluster]
}
