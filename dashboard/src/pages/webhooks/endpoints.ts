import { type UseQueryResult, useQuery } from '@tanstack/react-query'

import { type WebhookEndpoint, api, bodyOf } from '../../api/client'
import { organizationId } from '../../api/organization'

export function useEndpoints(): UseQueryResult<WebhookEndpoint[]> {
  return useQuery({
    queryKey: ['webhooks'],
    queryFn: async () =>
      bodyOf(api.GET('/webhooks/organizations/{organizationId}/endpoints', { params: { path: { organizationId: await organizationId() } } })),
  })
}
