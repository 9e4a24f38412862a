"""Answers `POST /` with {"query": TEXT, "texts": [TEXT, …]} by the text that is closest in meaning.

Usage: serve.py MODEL.tar PORT. The archive has model.onnx and tokenizer.json of a sentence-transformers model.
"""

import json
import os
import sys
import tarfile
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy
import onnxruntime
from tokenizers import Tokenizer, Truncation

BODY_BYTES_MAX = 16384
TEXTS_MAX = 32

with tarfile.open(sys.argv[1]) as archive:
    model = onnxruntime.InferenceSession(archive.extractfile("model.onnx").read())
    tokenizer = Tokenizer.from_str(archive.extractfile("tokenizer.json").read().decode())
# From here on, only this process has the weights.
os.remove(sys.argv[1])
tokenizer.padding, tokenizer.truncation = None, Truncation(max_length=256)
encode = tokenizer.compile().encode


def embed(text):
    """Returns the mean of the vectors of a text's tokens, scaled to length 1."""
    ids = numpy.array([encode(text).ids], dtype=numpy.int64)
    tokens = model.run(None, {"input_ids": ids, "attention_mask": numpy.ones_like(ids), "token_type_ids": numpy.zeros_like(ids)})[0]
    mean = tokens[0].mean(axis=0)
    return mean / numpy.linalg.norm(mean)


class Handler(BaseHTTPRequestHandler):
    timeout = 10

    def do_POST(self):
        try:
            size = int(self.headers["Content-Length"])
            request = json.loads(self.rfile.read(size if 0 <= size <= BODY_BYTES_MAX else 0))
            query = embed(request["query"])
            similarity, best = max((float(query @ embed(text)), text) for text in request["texts"][:TEXTS_MAX])
        except (KeyError, TypeError, ValueError):
            return self.send_error(400, 'expected {"query": TEXT, "texts": [TEXT]}')
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"best": best, "similarity": round(similarity, 2)}).encode() + b"\n")


HTTPServer((os.environ.get("LISTEN", "0.0.0.0"), int(sys.argv[2])), Handler).serve_forever()
