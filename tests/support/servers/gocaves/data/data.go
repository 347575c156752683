// Package data gives the mock its JSON files, from the folder that GOCAVES_DATA names.
package data

import (
	"os"
	"path/filepath"
)

// Asset returns the contents of one file.
func Asset(name string) ([]byte, error) {
	return os.ReadFile(filepath.Join(os.Getenv("GOCAVES_DATA"), name))
}
