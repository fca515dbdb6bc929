package base

import (
	"os"

	"github.com/starling-kv/starling/internal/backup/repository"
)

// OpenRepository opens a backup repository. keyFile, which may be empty, is the value of the flag keyFlag.
func OpenRepository(location, keyFlag, keyFile string, o repository.Options) (v *repository.Repository, err error) {
	v = new(repository.Repository)
	if keyFile != "" {
		file, err := os.ReadFile(keyFile)
		if err != nil {
			return nil, Usagef("%s: %w", keyFlag, err)
		}
		if v.Key, err = repository.ParseKey(file); err != nil {
			return nil, Usagef("%s %s: %w", keyFlag, keyFile, err)
		}
	}
	if v.Backend, err = repository.Open(location, o); err != nil {
		return nil, Usagef("%w", err)
	}
	return v, nil
}
