package repository

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"

	"filippo.io/age"

	"github.com/starling-kv/starling/internal/backup"
)

// Key encrypts backups in the age format (age-encryption.org), so the age tool can decrypt them too. A nil
// Key does not encrypt.
type Key struct {
	recipients []age.Recipient
	identities []age.Identity // private keys; empty if the Key can only encrypt
}

const encryptedSuffix = ".age"

// ErrKey is wrapped by the errors that mean that the right key is needed to read a backup.
var ErrKey = errors.New("the backup is encrypted")

// ErrMixedKeys means that the keys in a file cannot be used together for encryption. Each of them can still
// decrypt.
var ErrMixedKeys = errors.New("--key-file mixes key types that age cannot combine: create backups with a file of one type")

// ParseKey parses a file of age identities, as written by age-keygen, or of recipients (public keys), which
// can create backups but not read them.
func ParseKey(file []byte) (*Key, error) {
	if identities, err := age.ParseIdentities(bytes.NewReader(file)); err == nil {
		k := &Key{identities: identities}
		for _, i := range identities {
			switch i := i.(type) {
			case *age.X25519Identity:
				k.recipients = append(k.recipients, i.Recipient())
			case *age.HybridIdentity:
				k.recipients = append(k.recipients, i.Recipient())
			}
		}
		if len(k.recipients) > 0 {
			return k, nil
		}
	}
	recipients, err := age.ParseRecipients(bytes.NewReader(file)) //nolint:staticcheck // existing repositories have X25519 keys
	if err != nil {
		return nil, fmt.Errorf("not an age key: create one with age-keygen: %w", err)
	}
	return &Key{recipients: recipients}, nil
}

func (k *Key) encrypt(data []byte) (sealed []byte, suffix string, err error) {
	if k == nil {
		return data, "", nil
	}
	var out bytes.Buffer
	w, err := age.Encrypt(&out, k.recipients...)
	if err != nil {
		return nil, "", fmt.Errorf("%w: %w", ErrMixedKeys, err)
	}
	out.Grow(len(data) + len(data)>>10 + bytes.MinRead) // age adds 16 bytes per 64 KiB, and doubling a large index costs memory
	if _, err := w.Write(data); err != nil {
		return nil, "", err
	}
	if err := w.Close(); err != nil {
		return nil, "", err
	}
	return out.Bytes(), encryptedSuffix, nil
}

func (k *Key) decrypt(name string, data []byte) ([]byte, error) {
	switch {
	case !strings.HasSuffix(name, encryptedSuffix):
		return data, nil
	case k == nil:
		return nil, fmt.Errorf("%w: pass its key with --key-file", ErrKey)
	case len(k.identities) == 0:
		return nil, fmt.Errorf("%w, and --key-file has a public key, which can only create backups: pass the private key", ErrKey)
	}
	r, err := age.Decrypt(bytes.NewReader(data), k.identities...)
	if _, other := errors.AsType[*age.NoIdentityMatchError](err); other {
		return nil, fmt.Errorf("%w with a key that is not in --key-file: pass the key that it was created with", ErrKey)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", backup.ErrDamaged, name, err)
	}
	out, err := io.ReadAll(r)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", backup.ErrDamaged, name, err)
	}
	return out, nil
}
