import { Button } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import type { ReactNode } from 'react'

import { getIssuerHost, startSsoLogin } from '../session'
import { useAction } from './feedback'

/** The SSO button, shown only if the cluster has an identity provider. */
export function SsoButton(): ReactNode {
  const { data: host } = useQuery({ queryKey: ['issuer'], queryFn: async () => (await getIssuerHost()) ?? null })
  const login = useAction(startSsoLogin)
  return host ? (
    <Button variant="default" loading={login.isPending} onClick={() => login.mutate()}>
      Log in with {host}
    </Button>
  ) : null
}
