# The image of the guide's Pods on kind. `make kind-up` has built its base, which has curl and Python.
FROM localhost/juneau-example:1
RUN apt-get update && apt-get install -y --no-install-recommends git && apt-get clean
RUN pip install --ignore-installed --no-cache-dir openai
WORKDIR /example
COPY chat.py stand_in.py ./
