output "api_urls" {
  description = "By the nodes' names. Any of them does as DAYTONA_API_URL."
  value       = { for name, machine in var.machines : name => "http://${machine.address}:${var.base_port}/api" }
  depends_on  = [terraform_data.cluster]
}
