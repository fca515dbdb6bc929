package secret

import (
	"crypto/x509"
	"errors"
	"fmt"
)

// Protocol is offered in TLS handshakes (ALPN) by clients that trust nodes by the secret. A node
// shows them the certificate that the secret signs, even if an operator gave it another one.
const Protocol = "starling-secret"

// Untrusted adds to the error of a TLS handshake why the certificate of the node does not fit,
// and what helps.
func Untrusted(err error) error {
	remedy := ""
	invalid, _ := errors.AsType[x509.CertificateInvalidError](err)
	if _, stranger := errors.AsType[x509.UnknownAuthorityError](err); stranger {
		remedy = "trust what starling ca prints; or, if the node has a certificate of your own, the authority that signed it"
	} else if _, other := errors.AsType[x509.HostnameError](err); other {
		remedy = "name the node as its certificate does, or give it a certificate with this name, too"
	} else if invalid.Reason == x509.Expired {
		remedy = "replace the certificate, which the node reads again by itself, or set the clock of this machine"
	}
	if remedy == "" {
		return err
	}
	return fmt.Errorf("%w: %s", err, remedy)
}
