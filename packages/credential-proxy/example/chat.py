"""An ordinary program with OpenAI's SDK. It prints the answer to its arguments while that arrives."""

import sys

from openai import OpenAI

# The SDK refuses to start without a key. The proxy replaces this placeholder.
client = OpenAI(base_url="https://api.example.com/v1", api_key="placeholder")
question = {"role": "user", "content": " ".join(sys.argv[1:])}
for event in client.chat.completions.create(model="any", messages=[question], stream=True):
    print(event.choices[0].delta.content, end="", flush=True)
print()
