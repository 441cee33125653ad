import { Button, Code, PasswordInput, Stack, Text } from '@mantine/core'
import { type FormEvent, type ReactNode, useState } from 'react'

import { LoginLayout } from '../components/LoginLayout'
import { SsoButton } from '../components/SsoButton'
import { ErrorAlert } from '../components/feedback'
import { apiKeyFromUrl, isLoggedIn, logIn, reloadPage } from '../session'

/** `ssoError` is set if an SSO login has just failed. */
export function LogIn({ ssoError }: { ssoError?: unknown }): ReactNode {
  const [key, setKey] = useState(apiKeyFromUrl)
  const [error, setError] = useState(ssoError)
  const [isSubmitting, setSubmitting] = useState(false)
  const handleSubmit = async (event: FormEvent): Promise<void> => {
    event.preventDefault()
    setSubmitting(true)
    try {
      const response = await fetch('/api/api-keys/current', { headers: { authorization: `Bearer ${key.trim()}` } })
      if (!response.ok) throw new Error(response.status === 401 ? 'Invalid API key.' : `The request failed with status ${response.status}.`)
      logIn(key.trim())
    } catch (cause) {
      setError(cause)
      setSubmitting(false)
    }
  }
  return (
    <LoginLayout>
      <form onSubmit={(event) => void handleSubmit(event)}>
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
          <ErrorAlert error={error} />
          <Button type="submit" loading={isSubmitting}>
            Log in
          </Button>
        </Stack>
      </form>
      <SsoButton />
      {isLoggedIn() ? (
        <Button variant="subtle" onClick={reloadPage}>
          Keep my current login
        </Button>
      ) : null}
      <Text c="dimmed">
        <Code>atoll dev</Code> and <Code>atoll cluster init</Code> print the first key. Create more on the API keys page.
      </Text>
    </LoginLayout>
  )
}
