// Forms in modal dialogs.

import { Button, Group, Modal, Stack } from '@mantine/core'
import { useDisclosure } from '@mantine/hooks'
import { useMutation } from '@tanstack/react-query'
import type { LucideIcon } from 'lucide-react'
import type { FormEvent, ReactNode } from 'react'

import { ErrorAlert } from './feedback'
import { IconButton } from './IconButton'

/** The non-empty fields of a form, by name. */
export type FormValues = Record<string, string>

interface DialogProps {
  label: string
  /** The dialog's title, if it differs from the button's label. */
  title?: string
  /** The label of the submit button. */
  submitLabel?: string
  /** The form shows the error if this fails. */
  onSubmit: (fields: FormValues) => Promise<unknown>
  children: ReactNode
  variant?: string
  size?: string
  /** If set, the button shows this icon instead of its label. */
  Icon?: LucideIcon
}

/** A button that opens a form. */
export function Dialog({ label, title = label, submitLabel = 'Create', onSubmit, children, variant, size, Icon }: DialogProps): ReactNode {
  const [opened, { open, close }] = useDisclosure(false)
  const mutation = useMutation({ mutationFn: (fields: FormValues) => onSubmit(fields), onSuccess: close, gcTime: 0 })
  const handleOpen = (): void => {
    if (!mutation.isPending) mutation.reset()
    open()
  }
  const handleSubmit = (event: FormEvent<HTMLFormElement>): void => {
    event.preventDefault()
    const fields = [...new FormData(event.currentTarget)].filter(
      (field): field is [string, string] => typeof field[1] === 'string' && field[1] !== '',
    )
    // Reopen a form that was closed during the request, so that the error is seen.
    mutation.mutate(Object.fromEntries(fields), { onError: open })
  }
  return (
    <>
      {Icon ? (
        <IconButton label={label} Icon={Icon} onClick={handleOpen} />
      ) : (
        <Button size={size} variant={variant} onClick={handleOpen}>
          {label}
        </Button>
      )}
      <Modal opened={opened} onClose={close} title={title} size="lg" closeOnClickOutside={false}>
        <form onSubmit={handleSubmit}>
          <Stack>
            {children}
            <ErrorAlert error={mutation.error} />
            <Group justify="flex-end" gap="xs">
              <Button variant="default" onClick={close}>
                Cancel
              </Button>
              <Button type="submit" loading={mutation.isPending}>
                {submitLabel}
              </Button>
            </Group>
          </Stack>
        </form>
      </Modal>
    </>
  )
}
