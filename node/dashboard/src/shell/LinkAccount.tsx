// Lets an SSO user take over the membership of an account that they used with an API key.

import { Alert, Group, PasswordInput, Text } from '@mantine/core'
import { useQuery } from '@tanstack/react-query'
import { Link2, type LucideIcon } from 'lucide-react'
import { type ReactNode, useState } from 'react'

import { fetchWithAuth } from '../api/client'
import { fetchOrganizations } from '../api/organization'
import { Dialog, type FormValues } from '../components/Dialog'
import { canSwitchOrganization, getToken, switchOrganization } from '../session'

const DISMISSED_STORAGE_KEY = 'atoll-link-offer-dismissed'

async function link({ key = '' }: FormValues): Promise<void> {
  const response = await fetchWithAuth('/api/users/me/link', {
    method: 'POST',
    headers: { authorization: `Bearer ${key.trim()}`, 'content-type': 'application/json' },
    body: JSON.stringify({ idToken: await getToken() }),
  })
  const { organizationId } = (await response.json()) as { organizationId: string }
  switchOrganization(organizationId)
}

function LinkDialog({ label, Icon }: { label: string; Icon?: LucideIcon }): ReactNode {
  return (
    <Dialog label={label} title="Link an account" submitLabel="Link" size="compact-sm" variant="default" Icon={Icon} onSubmit={link}>
      <Text>Enter a key of your earlier account. Its membership and keys in that organization move to this login.</Text>
      <Text c="dimmed">Its SSH tokens, sandbox tokens and signed preview URLs stop working. Never enter a key that someone else has sent you.</Text>
      <PasswordInput name="key" label="API key" autoComplete="off" required data-autofocus />
    </Dialog>
  )
}

export function LinkAccountButton(): ReactNode {
  return canSwitchOrganization() ? <LinkDialog label="Link an account" Icon={Link2} /> : null
}

/** Offers the link to an SSO user who has at most one organization. */
export function LinkAccountOffer(): ReactNode {
  const [isDismissed, setDismissed] = useState(localStorage.getItem(DISMISSED_STORAGE_KEY) !== null)
  const enabled = canSwitchOrganization() && !isDismissed
  const { data } = useQuery({ queryKey: ['organizations', 'own'], queryFn: () => fetchOrganizations(), enabled, refetchInterval: false })
  const dismiss = (): void => {
    localStorage.setItem(DISMISSED_STORAGE_KEY, 'true')
    setDismissed(true)
  }
  return enabled && data && data.length <= 1 ? (
    <Alert title="Did you use this cluster before single sign-on?" role="note" mb="md" withCloseButton closeButtonLabel="Dismiss" onClose={dismiss}>
      <Group>
        <LinkDialog label="Link your earlier account" />
      </Group>
    </Alert>
  ) : null
}
