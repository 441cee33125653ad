import { useEffect, useRef } from 'react'
import { useNavigate } from 'react-router'

/** Returns a function that navigates only if this component is still mounted. */
export function useGo(): (path: string) => void {
  const navigate = useNavigate()
  const isHere = useRef(false)
  useEffect(() => {
    isHere.current = true
    return () => {
      isHere.current = false
    }
  }, [])
  return (path) => {
    if (isHere.current) void navigate(path)
  }
}
