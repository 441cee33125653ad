import { type UseQueryResult, useQuery } from '@tanstack/react-query'

import { type WebhookEndpoint, api, unwrap } from '../../api/client'
import { getOrganizationId } from '../../api/organization'

export function useEndpoints(): UseQueryResult<WebhookEndpoint[]> {
  return useQuery({
    queryKey: ['webhooks'],
    queryFn: async () =>
      unwrap(api.GET('/webhooks/organizations/{organizationId}/endpoints', { params: { path: { organizationId: await getOrganizationId() } } })),
  })
}
