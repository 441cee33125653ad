import { Button, Code, PasswordInput, Stack, Text } from '@mantine/core'
import { type FormEvent, type ReactNode, useState } from 'react'

import { LoginLayout } from '../components/LoginLayout'
import { SsoButton } from '../components/SsoButton'
import { Failed } from '../components/feedback'
import { isLoggedIn, logIn, offeredKey, restart } from '../session'

/** `failure` is the error of a failed SSO login. */
export function LogIn({ failure }: { failure?: unknown }): ReactNode {
  const [key, setKey] = useState(offeredKey)
  const [error, setError] = useState(failure)
  const [busy, setBusy] = useState(false)
  const submit = async (event: FormEvent): Promise<void> => {
    event.preventDefault()
    setBusy(true)
    try {
      const response = await fetch('/api/api-keys/current', { headers: { authorization: `Bearer ${key.trim()}` } })
      if (!response.ok) throw new Error(response.status === 401 ? 'Invalid API key.' : `The request failed with status ${response.status}.`)
      logIn(key.trim())
    } catch (failure) {
      setError(failure)
      setBusy(false)
    }
  }
  return (
    <LoginLayout>
      <form onSubmit={(event) => void submit(event)}>
        <Stack>
          <PasswordInput
            label="API key"
            placeholder="dtn_…"
            value={key}
            onChange={(event) => setKey(event.currentTarget.value)}
            autoComplete="current-password"
            required
            data-autofocus
          />
          <Failed error={error} />
          <Button type="submit" loading={busy}>
            Log in
          </Button>
        </Stack>
      </form>
      <SsoButton />
      {isLoggedIn() ? (
        <Button variant="subtle" onClick={restart}>
          Keep my current login
        </Button>
      ) : null}
      <Text c="dimmed">
        <Code>atoll dev</Code> and <Code>atoll cluster init</Code> print the first key. Create more on the API keys page.
      </Text>
    </LoginLayout>
  )
}
