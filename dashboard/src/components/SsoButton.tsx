import { Button } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { issuerHost, visitIssuer } from '../session'
import { useAction } from './feedback'

/** The SSO button, shown only if the cluster has an identity provider. */
export function SsoButton(): ReactNode {
  const { data: host } = useQuery({ queryKey: ['issuer'], queryFn: async () => (await issuerHost()) ?? null })
  const visit = useAction(visitIssuer)
  return host ? (
    <Button variant="default" loading={visit.isPending} onClick={() => visit.mutate()}>
      Log in with {host}
    </Button>
  ) : null
}
