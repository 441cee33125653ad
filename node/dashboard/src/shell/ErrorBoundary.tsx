import { Alert, Button, Text } from '@mantine/core'
import { Component, type ReactNode } from 'react'

import { errorMessage } from '../components/feedback'
import { reloadPage } from '../session'

/** Keeps the navigation usable when a page fails, for example because an upgrade has replaced a lazily loaded script. */
export class ErrorBoundary extends Component<{ children: ReactNode }, { error?: unknown }> {
  state: { error?: unknown } = {}

  static getDerivedStateFromError(error: unknown): { error: unknown } {
    return { error }
  }

  render(): ReactNode {
    if (!this.state.error) return this.props.children
    return (
      <Alert color="red" title="This page failed to load">
        <Text mb="sm">{errorMessage(this.state.error)}</Text>
        <Button variant="default" onClick={reloadPage}>
          Reload
        </Button>
      </Alert>
    )
  }
}
