package secret

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hmac"
	"crypto/sha256"

	"github.com/starling-kv/starling/internal/base/wire"
)

// Seal encrypts a token once with each secret, so that every node can read it during a rotation. The result is
// deterministic, so nodes that seal the same token concurrently agree.
func (s Set) Seal(token string) string {
	var sealed []byte
	for _, one := range s {
		mac := hmac.New(sha256.New, Key(one, "starling sealing nonce v1"))
		mac.Write([]byte(token))
		aead := newSealer(one)
		nonce := mac.Sum(nil)[:aead.NonceSize()]
		sealed = wire.AppendBytes(sealed, aead.Seal(nonce, nonce, []byte(token), nil))
	}
	return string(sealed)
}

// Unseal decrypts the output of [Set.Seal]. It fails unless the two sets have a secret in common.
func (s Set) Unseal(sealed string) (token string, ok bool) {
	for _, one := range s {
		aead := newSealer(one)
		for rd := wire.NewReader([]byte(sealed)); rd.Len() > 0; {
			box := rd.Bytes(len(sealed))
			if len(box) < aead.NonceSize() {
				break
			}
			if text, err := aead.Open(nil, box[:aead.NonceSize()], box[aead.NonceSize():], nil); err == nil {
				return string(text), true
			}
		}
	}
	return "", false
}

func newSealer(secret []byte) cipher.AEAD {
	block, _ := aes.NewCipher(Key(secret, "starling sealing key v1")) // cannot fail: the key has 32 bytes
	aead, _ := cipher.NewGCM(block)                                   // cannot fail for AES
	return aead
}
