package cli

import (
	"os"

	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
)

const SecretVariable = EnvPrefix + "SECRET"

// loadSecret returns the secrets of the cluster from a file or from the variable,
// whichever is given.
func loadSecret(path, variable string, log *zap.Logger) (secret.Set, error) {
	if path == "" && variable == "" {
		return nil, Usagef("the node needs the secret of its cluster: openssl rand -hex 32 > secret; chmod 600 secret; and --secret-file secret")
	}
	s, err := ReadSecrets(path, variable)
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(path); err == nil && info.Mode().Perm()&0o007 != 0 {
		// Not refused: containers mount secrets so.
		log.Warn("everybody on this machine can read the secret of the cluster: unless it is a container of its own, "+
			"chmod 600 the file, and replace the secret if others were here", zap.String("file", path))
	}
	return s, nil
}

// ReadSecrets reads a file, or the variable, of which one is given. The secrets are in no
// error.
func ReadSecrets(path, variable string) (secret.Set, error) {
	source, text := SecretVariable, variable
	if path != "" {
		if variable != "" {
			return nil, Usagef("--secret-file and %s are both given: keep one", SecretVariable)
		}
		b, err := os.ReadFile(path)
		if err != nil {
			return nil, Usagef("--secret-file: %w", err)
		}
		source, text = path, string(b)
	}
	s, err := secret.Parse(text)
	if err != nil {
		return nil, Usagef("%s: %w", source, err)
	}
	return s, nil
}
